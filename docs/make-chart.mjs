// Makes docs/performance.svg from docs/performance.md. It draws every row of the tables whose columns begin with Trivet and etcd.
// Run it from the root of the project.
import { readFile, writeFile } from "node:fs/promises";

const [WIDTH, MARGIN, LINE] = [880, 16, 22];
/** Where a ratio of 1 lies, how far each doubling reaches, and the ratio at which a bar is cut off. */
const [MIDDLE, DOUBLING, RATIO_MAX] = [590, 56, 16];
const STYLE = `
  text { font: 13px system-ui, sans-serif; fill: #1f2328 } .title { font-weight: 600 } .end { text-anchor: end } .middle { text-anchor: middle }
  .paper { fill: #fff } line { stroke: #d1d9e0 } .etcd { stroke: #59636e } .better { fill: #0969da } .worse { fill: #bc4c00 }
  @media (prefers-color-scheme: dark) {
    text { fill: #f0f6fc } .paper { fill: #0d1117 } line { stroke: #3d444d } .etcd { stroke: #9198a1 } .better { fill: #4493f8 } .worse { fill: #f0883e }
  }`;

const page = await readFile("docs/performance.md", "utf8");
const tables = page.match(/^\| [^|]+ \| Trivet \| etcd \|.*\n(?:\|.*\n)+/gm) ?? [];
const rows = tables.flatMap((table) => table.trim().split("\n").toSpliced(1, 1).map(cellsOf));
await writeFile("docs/performance.svg", draw(rows));

function cellsOf(line) {
  return line
    .split("|")
    .slice(1, -1)
    .map((cell) => cell.trim());
}

function draw(rows) {
  const [top, bottom] = [MARGIN + 2 * LINE, MARGIN + (rows.length + 2) * LINE];
  const grid = [-3, -2, -1, 0, 1, 2, 3].map((doublings) => {
    const x = MIDDLE + doublings * DOUBLING;
    const line = `<line${doublings === 0 ? ' class="etcd"' : ""} x1="${x}" x2="${x}" y1="${top}" y2="${bottom}"/>`;
    return line + text(x, top - 6, "middle", doublings === 0 ? "etcd" : `${2 ** Math.abs(doublings)}×`);
  });
  return [
    `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 ${WIDTH} ${bottom + MARGIN}" width="${WIDTH}">`,
    "<title>The figures of the performance page, as ratios of Trivet to etcd</title>",
    `<style>${STYLE}</style>`,
    '<rect class="paper" width="100%" height="100%" rx="6"/>',
    text(MIDDLE - DOUBLING / 2, MARGIN + 12, "title end worse", "Trivet is worse"),
    text(MIDDLE + DOUBLING / 2, MARGIN + 12, "title better", "Trivet is better"),
    ...grid,
    ...rows.map((row, nth) => drawRow(row, top + nth * LINE)),
    "</svg>\n",
  ].join("\n");
}

/** A higher figure is better if it counts something per second. All other figures are costs. */
function drawRow([what, trivet, etcd], y) {
  if (trivet === "Trivet") return text(MARGIN, y + 16, "title", what);
  const [ours, theirs] = [trivet, etcd].map((cell) => Number(cell.replaceAll(",", "")));
  const ratio = what.includes("per second") ? ours / theirs : theirs / ours;
  const factor = Math.max(ratio, 1 / ratio);
  const length = Math.max(1, Math.round(DOUBLING * Math.log2(Math.min(factor, RATIO_MAX))));
  const [kind, x] = ratio >= 1 ? ["better", MIDDLE] : ["worse", MIDDLE - length];
  const label = `${factor.toFixed(1)}×`;
  return [
    text(MARGIN + 12, y + 16, "", what),
    `<rect class="${kind}" x="${x}" y="${y + 4}" width="${length}" height="${LINE - 8}"/>`,
    ratio >= 1 ? text(x + length + 6, y + 16, "", label) : text(x - 6, y + 16, "end", label),
  ].join("");
}

function text(x, y, classes, content) {
  return `<text x="${x}" y="${y}" class="${classes}">${content}</text>`;
}
