import type { AgentScore } from "../../core/status/agent-status.ts";
import { alignedRight, drawTable, type TextColumn } from "../../platform/text/text-table.ts";
import { getApi, parseResponse } from "../api-client.ts";
import { API_FLAG, resolveApis } from "../api-flags.ts";
import { type Command, JSON_FLAG, printLines, type TopLevel } from "../command.ts";

export const scoreCommand: TopLevel<Command> = {
  name: "score",
  flags: [API_FLAG, JSON_FLAG],
  examples: {
    "trivet score": "shows the local box's score",
    "trivet score --json | jq .score": "prints only the number",
  },
  async run(args) {
    const response = await getApi(resolveApis(args), "/score");
    const lines = formatScore(parseResponse<AgentScore>(response, "node", "dimensions", "obstacles"));
    printLines(args.has("json") ? response.text.trimEnd() : lines);
  },
};

const COLUMNS: readonly TextColumn[] = [
  "METRIC",
  "VALUE",
  alignedRight("RATING"),
  alignedRight("POINTS"),
  "WORST .. BEST",
];

/** Advice is shown only if following it could raise the score by at least this many points. */
const GAIN_MIN = 0.5;

type Dimension = AgentScore["dimensions"][number];
type Figure = Dimension["figures"][number];

function formatScore(report: AgentScore): string[] {
  const { node, machine, score, mayVote, obstacles, labels, dimensions } = report;
  const points = score === null ? "not measured yet" : `${Math.round(score)} of 100`;
  const words = Object.entries(labels).map(([key, value]) => `${key}=${value}`);
  const figures = dimensions.flatMap((dimension) => dimension.figures);
  const helpful = figures.filter(({ gain }) => gain >= GAIN_MIN).sort((a, b) => b.gain - a.gain);
  return [
    `${node.name}: ${points}, ${mayVote ? "eligible to vote" : "not eligible to vote"}`,
    ...(machine === null ? [] : [`  ${machine}`]),
    ...obstacles.map(({ text }) => `  ${text}`),
    ...(words.length > 0 ? [`  ${words.join(", ")}`] : []),
    "",
    ...drawTable(COLUMNS, dimensions.flatMap(dimensionRows)),
    ...(helpful.length > 0 ? ["", "To raise the score (maximum gain in points):"] : []),
    ...helpful.map(({ gain, advice }) => `${`+${Math.round(gain)}`.padStart(5)}  ${advice ?? ""}`),
  ];
}

function dimensionRows({ name, weight, mark, figures }: Dimension): string[][] {
  const part = weight === 0 ? "unknown and not counted" : `${percent(weight)} of the score`;
  return [[`${name}, ${part}`, "", percent(mark)], ...figures.map(figureRow)];
}

function figureRow({ name, shown, worst, best, mark, gain }: Figure): string[] {
  const lost = gain >= GAIN_MIN ? `-${Math.round(gain)}` : "";
  return [`  ${name}`, shown, percent(mark), lost, `${worst} .. ${best}`];
}

function percent(share: number | null): string {
  return share === null ? "" : `${Math.round(100 * share)} %`;
}
