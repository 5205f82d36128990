// Builds dist/: the program, the store's worker thread, the dashboard, SQLite's wasm, the fence, and the licences of what is in
// them. Fails if something outgrows its budget.

import { createHash } from "node:crypto";
import { chmod, copyFile, mkdir, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { isBuiltin } from "node:module";
import { basename, extname, join, relative, sep } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";
import remapping from "@jridgewell/remapping";
import { build } from "esbuild";
import { loadAll } from "js-yaml";
import { minifySync } from "oxc-minify";

const OUT_DIR = "dist";
/** What every agent loads. Both budgets guard against accidents, such as a large import. They are not goals. */
const LOADED_BYTES_MAX = 1_350_000;
/** All of it but the source maps, packed. */
const PACKED_BYTES_MAX = 1_750_000;
const ADDONS_DIR = "configs/addons";
const SERVER_DIR = "configs/server";
const PAGE_DIR = "agent/dashboard";
const PAGE_BYTES_MAX = 60_000;
const WASM = "node_modules/node-sqlite3-wasm/dist/node-sqlite3-wasm.wasm";
const MAIN = "agent/main.ts";
const AGENT_COMMAND = "agent/cli/commands/agent.ts";
const AGENT = "agent/agent.ts";
/** The files that import an optional part of the agent on demand. */
const SERVICE_LOADERS = /(?:services?|discovery|hrana-loader|cluster-database|observer)\.ts$/;
/** Each of these runs in a process or a thread of its own. They share their chunks. */
const PROGRAMS = {
  trivet: "agent/launch.ts",
  "store-worker": "agent/core/store/worker/store-worker.ts",
  addons: "agent/privileged/addons/main.ts",
};
/** Each of these is one file: the first shares little with the agent, and the others are copied to a fleet's server. */
const LONE_PROGRAMS = {
  hardware: "agent/core/placement/measure/hardware-program.ts",
  broker: "agent/server/gate/main.ts",
  backups: "agent/server/backup-store/main.ts",
};

// Most of the packages are CommonJS, and an ES module has none of these.
const COMMONJS_GLOBALS = { __filename: "import.meta.filename", __dirname: "import.meta.dirname" };

const NOT_INSTALLED = 'throw new Error("not installed");';
/** These modules replace imports of libraries. */
const STUBS = {
  // The agent makes its own sockets, so it needs neither the transports of `mqtt` nor its timers for browsers.
  mqtt: 'exports.MqttClient = require("./node_modules/mqtt/build/lib/client.js").default;',
  "worker-timers": "",
  // These are copies of what Node has.
  "readable-stream": 'module.exports = require("node:stream");',
  "safe-buffer": 'module.exports = require("node:buffer");',
  // `TopicFanout` takes its place in `aedes`.
  mqemitter: "",
  // `protobufjs` only has to hand over the two halves of a 64-bit integer. Without this package it would round them to a double.
  long: `module.exports = class Long {
    static isLong = (value) => value instanceof Long;
    constructor(low, high, unsigned) { this.low = low; this.high = high; this.unsigned = unsigned; }
  };`,
  // With DEBUG set, `mqtt` would print its packets, including passwords.
  debug: "module.exports = () => () => {};",
  // Every connection of ours has its own parsers, which keep values as text.
  "pg-types": `exports.builtins = require("./node_modules/pg-types/lib/builtins.js");
    exports.getTypeParser = () => String;`,
  // Optional native addons, of `ws` and `systeminformation`.
  bufferutil: NOT_INSTALLED,
  "utf-8-validate": NOT_INSTALLED,
  "macos-smc": NOT_INSTALLED,
  "osx-temperature-sensor": NOT_INSTALLED,
};

const stubs = {
  name: "stubs",
  setup({ onResolve, onLoad }) {
    const filter = new RegExp(`^(?:${Object.keys(STUBS).join("|")})$`);
    onResolve({ filter }, ({ path }) => ({ path, namespace: "stub" }));
    onLoad({ filter, namespace: "stub" }, ({ path }) => ({ contents: STUBS[path], resolveDir: "." }));
  },
};

/**
 * An ES module has no `require`, so libraries get Node's modules from `process`. So does every user of `node:http`: an `import` evaluates
 * all exports, and its `WebSocket` would load undici and HTTP/2, which take 5 MiB.
 */
const builtinsFromProcess = {
  name: "builtins-from-process",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^[a-z_]/ }, ({ kind, path }) => {
      if (!isBuiltin(path) || (kind !== "require-call" && path !== "node:http")) return;
      return { path: path.replace("node:", ""), namespace: "builtin" };
    });
    onLoad({ filter: /./, namespace: "builtin" }, ({ path }) => ({
      contents: `module.exports = process.getBuiltinModule("node:${path}");`,
    }));
  },
};

/** Libraries import their own package.json for its version, which would bundle all of that file. */
const versionsOnly = {
  name: "versions-only",
  setup({ onLoad }) {
    onLoad({ filter: /node_modules.(?:aedes|mqtt).package\.json$/ }, async ({ path }) => ({
      contents: JSON.stringify(JSON.parse(await readFile(path, "utf8")), ["version"]),
      loader: "json",
    }));
  },
};

/** Returns a plugin that replaces text in one file of a library. The build fails if a text is no longer there. */
function patch(name, filter, replacements) {
  return {
    name,
    setup({ onLoad, onEnd }) {
      let isPatched = false;
      onLoad({ filter }, async ({ path }) => {
        const source = await readFile(path, "utf8");
        isPatched = replacements.every(([from]) => source.includes(from));
        return { contents: replacements.reduce((text, [from, to]) => text.replaceAll(from, to), source) };
      });
      onEnd(() => {
        if (!isPatched)
          throw new Error(`The patch for ${name} no longer matches. Check whether it is still needed.`);
      });
    },
  };
}

/** Returns a replacement that makes the function that starts with `head` throw. esbuild then drops its body. */
function leaveOut(head) {
  return [head, `${head} throw new Error("build.mjs leaves this function out");`];
}

const PATCHES = [
  // By default a TextDecoder drops a leading U+FEFF, so cbor-x would silently change a long text.
  patch("cbor-x", /node_modules.cbor-x.decode\.js$/, [
    ["new TextDecoder()", 'new TextDecoder("utf-8", { ignoreBOM: true })'],
  ]),
  // cbor-x reserves 4 times the room that a large value needs. V8 collects garbage by the bytes that were allocated, so every few large writes
  // would cause a full collection. With this patch a large value just fits, and many small ones still make the buffer grow fourfold.
  patch("cbor-x's encoder", /node_modules.cbor-x.encode\.js$/, [
    ["Math.max((end - start) << 2, ", "Math.max(end - start + 4096, (position - start) << 2, "],
  ]),
  // lossless-json appends to a string one character at a time, which takes 32 bytes of heap for each, so one large SQL value would exhaust
  // the store's thread. With this patch the library only checks a string, and `JSON.parse` decodes it.
  patch("lossless-json", /node_modules.lossless-json.lib.esm.parse\.js$/, [
    ["let result = '';", "const start = i - 1;"],
    ["result += ", "void "],
    ["return result;", "return JSON.parse(text.slice(start, i));"],
  ]),
  // string-width loads Unicode's tables of graphemes and emoji when it is imported, which takes 60 ms. Only text outside ASCII needs them.
  patch("string-width", /node_modules.string-width.index\.js$/, [
    ["const segmenter = new Intl.Segmenter();", "let segmenter;"],
    ["segmenter.segment(", "(segmenter ??= new Intl.Segmenter()).segment("],
    ["const emojiPrefixRegex = ", "const emojiPrefixRegex = () => "],
    ["emojiPrefixRegex.", "emojiPrefixRegex()."],
  ]),
  // The other client of `pg` needs a native addon, which no box has.
  patch("pg", /node_modules.pg.lib.index\.js$/, [["require('./native')", "Client"]]),
  // Our caches are filled by `set` and read by `get`. Each thread would load the code for the other ways too.
  patch("lru-cache", /node_modules.lru-cache.dist.esm.index\.js$/, [
    leaveOut("#backgroundFetch(k, index, options, context) {"),
    leaveOut("#fetch(k, fetchOptions = {}, status = fetchOptions.status) {"),
    leaveOut("#memo(k, memoOptions = {}, operationStatus = memoOptions.status) {"),
    leaveOut("info(key) {"),
    leaveOut("dump() {"),
    leaveOut("load(arr) {"),
  ]),
  // `protobuf.ts` has no floating-point fields.
  patch("protobufjs", /node_modules.protobufjs.src.util.minimal\.js$/, [['require("./float")', "null"]]),
];

/**
 * systeminformation is published only as the CommonJS that TypeScript emits, from which esbuild cannot leave anything out. This plugin turns
 * it back into ES modules. Most of the library's shared helpers and tables are for parts that we do not call.
 */
const systeminformationAsModules = {
  name: "systeminformation-as-modules",
  setup({ onLoad }) {
    onLoad({ filter: /node_modules.systeminformation.dist.+\.js$/ }, async ({ path }) => {
      const contents = (await readFile(path, "utf8"))
        .replace('Object.defineProperty(exports, "__esModule", { value: true });', "")
        .replace(/^(?:exports\.\w+ = )+void 0;$/gm, "")
        .replace(/^const (\w+) = require\(("[^"]+")\);$/gm, "import * as $1 from $2;")
        .replace(/^exports\.(\w+) = \1;$/gm, "export { $1 };")
        .replace(/^exports\.(\w+) = /gm, "export const $1 = ")
        .replace(/\bexports\.(?=\w)/g, "");
      return { contents };
    });
  },
};

/** esbuild puts all of a file into one chunk, and js-yaml is one file. See `format-yaml.ts`. */
const yamlWriterApart = {
  name: "yaml-writer-apart",
  setup({ onResolve }) {
    const path = fileURLToPath(import.meta.resolve("js-yaml"));
    onResolve({ filter: /^js-yaml$/ }, ({ importer }) =>
      importer.endsWith("format-yaml.ts") ? { path, suffix: "?writer" } : undefined,
    );
  },
};

/**
 * esbuild makes one chunk for each combination of dynamic imports that share a file. It does not know that the agent is already loaded when
 * it imports a service, so it would cut the agent into a hundred chunks. This plugin makes each service depend on the agent.
 */
const splitByService = {
  name: "split-by-service",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /\.ts$/ }, ({ kind, importer, resolveDir, path }) => {
      if (kind !== "dynamic-import" || !SERVICE_LOADERS.test(importer)) return;
      return { path: relative(".", join(resolveDir, path)), namespace: "service" };
    });
    onLoad({ filter: /./, namespace: "service" }, ({ path }) => ({
      contents: `import "./${AGENT}"; export * from ${JSON.stringify(`./${path}`)};`,
      resolveDir: ".",
    }));
  },
};

const { version } = JSON.parse(await readFile("package.json", "utf8"));
await rm(OUT_DIR, { recursive: true, force: true });
await mkdir(OUT_DIR);

const BUNDLE = {
  outdir: OUT_DIR,
  outExtension: { ".js": ".mjs" },
  bundle: true,
  sourcemap: "external",
  // A stack trace needs only file names and lines.
  sourcesContent: false,
  minify: true,
  format: "esm",
  platform: "node",
  target: "node26",
  // `mqtt` requires the CommonJS build of `lru-cache` and the agent imports the ES module, which would bundle both.
  alias: { "lru-cache": "./node_modules/lru-cache/dist/esm/index.js" },
  plugins: [stubs, builtinsFromProcess, versionsOnly],
  define: { ...COMMONJS_GLOBALS, TRIVET_VERSION: JSON.stringify(version) },
  legalComments: "none",
  metafile: true,
  logLevel: "warning",
};
const { metafile } = await build({
  ...BUNDLE,
  plugins: [...BUNDLE.plugins, ...PATCHES, yamlWriterApart, splitByService],
  entryPoints: PROGRAMS,
  splitting: true,
  chunkNames: "[hash]",
});
const programs = await build({
  ...BUNDLE,
  plugins: [...BUNDLE.plugins, systeminformationAsModules],
  // Fails the build if that plugin has missed an export.
  logOverride: { "import-is-undefined": "error" },
  entryPoints: LONE_PROGRAMS,
});
await dropRepeatedImports();
await writeScripts();

const pages = [
  // The dashboard asks other nodes on this machine while its own node is dead.
  ...(await writePage(
    "dashboard",
    PAGE_DIR,
    "trivet status",
    "'self' http://127.0.0.1:* http://localhost:*",
  )),
  ...(await writePage("office", join(PAGE_DIR, "office"), "trivet fleet status", "'self'")),
];
await writeAddons();
await writeServerTemplates();
await copyFile(WASM, join(OUT_DIR, basename(WASM)));
await copyFile("agent/services/failover/fence.sh", join(OUT_DIR, "fence.sh"));
for (const name of ["trivet.mjs", "addons.mjs"]) await chmod(join(OUT_DIR, name), 0o755);
await writeFile(
  join(OUT_DIR, "LICENSES.txt"),
  await licenseNotices([...Object.keys({ ...metafile.inputs, ...programs.metafile.inputs }), ...pages]),
);
checkImports();
await checkSize();

/**
 * esbuild has each entry import every chunk below it, in case that has side effects. Most of them arrive through its other imports anyway.
 * Spaces take the place of those statements, so that the source maps stay true.
 */
async function dropRepeatedImports() {
  const scripts = new Map();
  for (const path of Object.keys(metafile.outputs).filter((name) => name.endsWith(".mjs")))
    scripts.set(basename(path), await readFile(path, "utf8"));
  for (const [name, text] of scripts) {
    const imported = new Set([name]);
    for (const each of imported)
      for (const [, chunk] of scripts.get(each).matchAll(/\}from"\.\/(\w+\.mjs)"/g)) imported.add(chunk);
    const blank = (statement, chunk) => (imported.has(chunk) ? " ".repeat(statement.length) : statement);
    await writeFile(join(OUT_DIR, name), text.replace(/import"\.\/(\w+\.mjs)";/g, blank));
  }
}

/**
 * Returns the final name of each chunk: a hash of the whole build, and a number. Chunks name each other thousands of times, and a hash for
 * each would not compress. An agent whose files were replaced still cannot import a chunk of another build. The names keep their length, so
 * that the source maps stay true.
 */
function nameChunks() {
  const hashed = Object.keys(metafile.outputs)
    .map((path) => basename(path))
    .filter((name) => /^[A-Z2-7]{8}\.mjs$/.test(name));
  const prefix = createHash("sha256").update(hashed.join()).digest("hex").slice(0, 6);
  if (hashed.length > 36 ** 2) throw new Error("There are too many chunks to number with two digits.");
  return new Map(hashed.map((name, index) => [name, `${prefix}${index.toString(36).padStart(2, "0")}.mjs`]));
}

/** Replaces each script that esbuild has written, and its source map, with the final one. */
async function writeScripts() {
  const names = nameChunks();
  const rename = (name) => names.get(name) ?? name;
  for (const name of (await readdir(OUT_DIR)).filter((file) => file.endsWith(".mjs"))) {
    const [from, to] = [join(OUT_DIR, name), join(OUT_DIR, rename(name))];
    const text = (await readFile(from, "utf8")).replace(/(?<="\.\/)\w+\.mjs(?=")/g, rename);
    const { code, map } = renameVariables(name, text, await readFile(`${from}.map`, "utf8"));
    await Promise.all([rm(from), rm(`${from}.map`)]);
    await Promise.all([writeFile(to, code), writeFile(`${to}.map`, map)]);
  }
}

/** Oxc reuses the names of variables more often than esbuild, which packs 3 % smaller. Its other optimizations stay off. */
function renameVariables(name, text, sourceMap) {
  const { code, map, errors } = minifySync(name, text, {
    module: true,
    compress: false,
    // V8 keeps the source in memory, and one character outside Latin-1 would double its size.
    codegen: { removeWhitespace: true, asciiOnly: true },
    sourcemap: true,
  });
  if (errors.length > 0) throw new Error(`Cannot minify ${name}: ${errors[0].message}`);
  return { code, map: remapping([map, sourceMap], () => null, { excludeContent: true }).toString() };
}

/** Writes the Kubernetes objects of all add-ons, by name. */
async function writeAddons() {
  const addons = {};
  for (const file of await readdir(ADDONS_DIR))
    addons[basename(file, ".yaml")] = loadAll(await readFile(join(ADDONS_DIR, file), "utf8"));
  await writeFile(join(OUT_DIR, "addons.json"), JSON.stringify(addons));
}

/** Writes the templates from which `trivet fleet init` makes a fleet's `server/`, by path. */
async function writeServerTemplates() {
  const templates = {};
  for (const path of (await readdir(SERVER_DIR, { recursive: true })).sort())
    if (extname(path) !== "")
      templates[path.replaceAll(sep, "/")] = await readFile(join(SERVER_DIR, path), "utf8");
  await writeFile(join(OUT_DIR, "server.json"), JSON.stringify(templates));
}

/** Writes one page with all that it needs, as it goes to browsers. `command` shows the same in a terminal. Returns the files that are in it. */
async function writePage(name, directory, command, connectsTo) {
  const { outputFiles, metafile } = await build({
    entryPoints: [join(directory, "main.tsx"), join(directory, "page.css")],
    outdir: OUT_DIR,
    bundle: true,
    minify: true,
    format: "esm",
    target: "es2022",
    legalComments: "none",
    metafile: true,
    write: false,
    logLevel: "warning",
  });
  const textOf = (end) => outputFiles.find(({ path }) => path.endsWith(end)).text.trim();
  // A script must not end its own element.
  const [script, style] = [textOf(".js").replaceAll("</script", "<\\/script"), textOf(".css")];
  const hashOf = (text) => `'sha256-${createHash("sha256").update(text).digest("base64")}'`;
  const policy = [
    "default-src 'none'",
    `script-src ${hashOf(script)}`,
    `style-src ${hashOf(style)}`,
    `connect-src ${connectsTo}`,
    "img-src data:",
    "base-uri 'none'",
    "form-action 'none'",
  ].join("; ");
  const template = await readFile(join(PAGE_DIR, "page.html"), "utf8");
  const html = template
    .replace("POLICY", () => policy)
    .replace("COMMAND", () => command)
    .replace("/*STYLE*/", () => style)
    .replace("/*SCRIPT*/", () => script);
  const packed = gzipSync(html, { level: 9 });
  await writeFile(join(OUT_DIR, `${name}.html.gz`), packed);
  if (packed.length > PAGE_BYTES_MAX) {
    console.error(`The page ${name} has ${packed.length} bytes, but must have at most ${PAGE_BYTES_MAX}.`);
    process.exitCode = 1;
  }
  return Object.keys(metafile.inputs);
}

/** The licence texts of every package that has a file in the bundle. */
async function licenseNotices(inputs) {
  const packages = new Set(["node_modules/node-sqlite3-wasm"]);
  for (const input of inputs) {
    const match = /^.*node_modules\/(?:@[^/]+\/)?[^/]+/.exec(input);
    if (match) packages.add(match[0]);
  }
  const notices = await Promise.all([...packages].sort().map(licenseNotice));
  return [await readFile("LICENSE", "utf8"), ...notices].join(`\n${"-".repeat(80)}\n\n`);
}

async function licenseNotice(directory) {
  const { name, version, license } = JSON.parse(await readFile(join(directory, "package.json"), "utf8"));
  const files = (await readdir(directory)).filter((file) => /^(?:licen[cs]e|notice|copying)/i.test(file));
  const texts = await Promise.all(files.map((file) => readFile(join(directory, file), "utf8")));
  return [`${name} ${version} (${license})\n`, ...texts].join("\n");
}

/** esbuild leaves an optional `require` in the bundle if it cannot find the package. That is how libraries load native addons. */
function checkImports() {
  const outputs = Object.values({ ...metafile.outputs, ...programs.metafile.outputs });
  for (const { path, kind, external } of outputs.flatMap(({ imports }) => imports))
    if (external && (kind === "require-call" || !isBuiltin(path)))
      throw new Error(`The bundle would load ${path}, which it cannot do on a box.`);
}

/** Prints the size of every output, and of all together. */
async function checkSize() {
  // Each thread has its own copy of a chunk.
  const loaded = [...loadedBy("trivet.mjs"), ...loadedBy("store-worker.mjs")];
  const loadedBytes = loaded.reduce((sum, path) => sum + (metafile.outputs[path]?.bytes ?? 0), 0);
  let packedBytes = 0;
  for (const file of (await readdir(OUT_DIR)).filter((name) => !name.endsWith(".map")).sort()) {
    const path = join(OUT_DIR, file);
    const bytes = await readFile(path);
    const packed = gzipSync(bytes);
    packedBytes += packed.length;
    tell(`${format(bytes.length)} ${format(packed.length)} gzip  ${path}`);
  }
  tell(`${format(loadedBytes)} of at most ${LOADED_BYTES_MAX} bytes of JavaScript that every agent loads`);
  tell(`${format(packedBytes)} of at most ${PACKED_BYTES_MAX} bytes in all, packed`);
  if (loadedBytes > LOADED_BYTES_MAX || packedBytes > PACKED_BYTES_MAX) {
    console.error("The bundle is over its budget: find what grew, or argue for a new one.");
    process.exitCode = 1;
  }
}

/** Returns the files that a program loads in every agent. */
function loadedBy(program) {
  const loaded = new Set([`${OUT_DIR}/${program}`]);
  for (const file of loaded)
    for (const { kind, path } of metafile.outputs[file]?.imports ?? []) {
      const startsAgent = [MAIN, AGENT_COMMAND, AGENT].includes(metafile.outputs[path]?.entryPoint);
      if (kind === "import-statement" || startsAgent) loaded.add(path);
    }
  return loaded;
}

function tell(line) {
  if (!process.argv.includes("--quiet")) console.log(line);
}

function format(bytes) {
  return String(bytes).padStart(9);
}
