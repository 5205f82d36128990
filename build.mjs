// Builds dist/: the program, the store's worker thread, the dashboard, SQLite's wasm, the fence, and the licences of what is in
// them. Fails if something outgrows its budget.
import { createHash } from "node:crypto";
import { chmod, copyFile, mkdir, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";
import { loadAll } from "js-yaml";

const OUT_DIR = "dist";
/** What every agent loads. */
const LOADED_BYTES_MAX = 1_100_000;
/** An agent loads these only if it uses them: multicast DNS, metrics, the stream over HTTP, MQTT for devices, a fleet, updates, etcd, backups, failover, Kubernetes. It never loads the other commands. */
const ON_DEMAND = [
  "agent/core/discovery/mdns.ts",
  "agent/commands.ts",
  "agent/core/api/routes/agent-metrics.ts",
  "agent/core/api/routes/stream-handler.ts",
  "agent/core/api/routes/backup-handler.ts",
  "agent/core/api/routes/load-handler.ts",
  "agent/services/fleet/site/fleet-site.ts",
  "agent/services/fleet/web-socket.ts",
  "agent/services/inspect.ts",
  "agent/services/devices/device-broker.ts",
  "agent/services/backup/bucket-target.ts",
  "agent/services/update/updater.ts",
  "agent/services/update/workloads.ts",
  "agent/services/etcd/start-etcd-server.ts",
  "agent/services/etcd/concurrency.ts",
  "agent/services/etcd/gateway.ts",
  "agent/services/backup/directory-target.ts",
  "agent/core/store/backup/export-database.ts",
  "agent/core/store/backup/validate-upload.ts",
  "agent/services/failover/failover.ts",
  "agent/services/kubernetes/node/kubernetes-box.ts",
  "agent/services/kubernetes/node/retire-box.ts",
];
/** All of it, packed. */
const PACKED_BYTES_MAX = 1_500_000;
const ADDONS_DIR = "configs/addons";
const PAGE_DIR = "agent/dashboard";
const PAGE_BYTES_MAX = 60_000;
const WASM = "node_modules/node-sqlite3-wasm/dist/node-sqlite3-wasm.wasm";
const ENTRIES = { trivet: "agent/main.ts", "store-worker": "agent/core/store/worker/store-worker.ts" };

// Packages that carry a copy of what Node has.
const NODE_HAS = {
  "readable-stream": "node:stream",
  string_decoder: "node:string_decoder",
  "safe-buffer": "node:buffer",
  buffer: "node:buffer",
  events: "node:events",
  process: "node:process",
};
// Packages that an agent loads and never uses: most of them serve browsers.
const NOTHING = "module.exports = {};";
const STUBS = {
  "worker-timers": NOTHING,
  "abort-controller": NOTHING,
  // Only the topic aliases of MQTT 5 need it, and agents speak 3.1.1.
  "lru-cache": NOTHING,
  // Prints what mqtt does when DEBUG says so. The agent has a log of its own.
  debug: "module.exports = () => () => {};",
};
// Files of packages, of which an agent uses little or nothing.
const REPLACED_FILES = {
  // Leaves out `mqtt.connect` and its transports: the agent makes its own sockets.
  "mqtt/build/index.js": 'exports.MqttClient = require("./lib/client").default;',
  // Only MQTT 5 needs these, and agents connect with 3.1.1.
  "mqtt/build/lib/(?:topic-alias-send|topic-alias-recv|handlers/auth).js": NOTHING,
  // Serves brokers that share their subscriptions between processes.
  "aedes-persistence/broadcastPersistence.js": NOTHING,
  // Wraps the native build of qlobber, which is not installed.
  "qlobber/lib/wrap_native.js": NOTHING,
};
const OPTIONAL_NATIVE = ["cbor-extract", "bufferutil", "utf-8-validate"];

// Most of the packages are CommonJS, and an ES module has none of these. Every chunk begins with the banner, so it is short.
const COMMONJS_BANNER =
  'import{createRequire as $require}from"node:module";const require=$require(import.meta.url);';
const COMMONJS_GLOBALS = { __filename: "import.meta.filename", __dirname: "import.meta.dirname" };

const stubs = {
  name: "stubs",
  setup(setup) {
    const filter = new RegExp(`^(?:${Object.keys(STUBS).join("|")})$`);
    // What the agent itself imports, it does use.
    setup.onResolve({ filter }, ({ path, importer }) =>
      importer.includes("node_modules") ? { path, namespace: "stubs" } : undefined,
    );
    setup.onLoad({ filter: /.*/, namespace: "stubs" }, ({ path }) => ({ contents: STUBS[path] }));
    for (const [file, contents] of Object.entries(REPLACED_FILES))
      setup.onLoad({ filter: new RegExp(`node_modules/${file}$`) }, () => ({ contents }));
    // By default a TextDecoder drops a leading U+FEFF, which would silently change a long text.
    setup.onLoad({ filter: /node_modules\/cbor-x\/decode\.js$/ }, async ({ path }) => ({
      contents: (await readFile(path, "utf8")).replace(
        "new TextDecoder()",
        'new TextDecoder("utf-8", { ignoreBOM: true })',
      ),
    }));
    // Packages read nothing but their version there.
    setup.onLoad({ filter: /node_modules\/(?:mqtt|aedes)\/package\.json$/ }, async ({ path }) => ({
      contents: await readFile(path, "utf8").then((text) => JSON.stringify(JSON.parse(text), ["version"])),
      loader: "json",
    }));
  },
};

/** Tells esbuild which code of a package has no side effects, so that tree shaking can remove it if its result is not used. */
const treeShaking = {
  name: "tree-shaking",
  setup(setup) {
    const annotate = (filter, pattern, replacement) =>
      setup.onLoad({ filter }, async ({ path }) => ({
        contents: (await readFile(path, "utf8")).replace(pattern, replacement),
      }));
    // The calls of `debug`, which is a stub, and their texts.
    annotate(
      /node_modules\/mqtt(?:-packet)?\/.*\.js$/,
      /^ +(?=(?:debug|this\.log|client\.log)\()/gm,
      "/* @__PURE__ */ ",
    );
    // Every top-level variable of js-yaml.
    annotate(
      /js-yaml\.mjs$/,
      /^(var \S+ = )(.*;$|[\s\S]*?^\S.*;$)/gm,
      "$1/* @__PURE__ */ (() => { return $2 })();",
    );
    // js-yaml is one file, and esbuild never divides a file between chunks. An agent only reads YAML, so it gets an instance of its own,
    // without the writer that other commands need.
    const yamlReader = { path: fileURLToPath(import.meta.resolve("js-yaml")), suffix: "?reader" };
    setup.onResolve({ filter: /^js-yaml$/ }, ({ importer }) =>
      /(?:load-settings|devices)\.ts$/.test(importer) ? yamlReader : undefined,
    );
  },
};

const { version } = JSON.parse(await readFile("package.json", "utf8"));
await rm(OUT_DIR, { recursive: true, force: true });
await mkdir(OUT_DIR);

const BUNDLE = {
  outdir: OUT_DIR,
  outExtension: { ".js": ".mjs" },
  bundle: true,
  // What both threads have, they have once; and a command loads no more than it needs.
  splitting: true,
  minify: true,
  format: "esm",
  platform: "node",
  target: "node20",
  alias: NODE_HAS,
  external: OPTIONAL_NATIVE,
  plugins: [stubs, treeShaking],
  define: { ...COMMONJS_GLOBALS, TRIVET_VERSION: JSON.stringify(version) },
  banner: { js: COMMONJS_BANNER },
  legalComments: "none",
  metafile: true,
  logLevel: "warning",
};
const { metafile } = await build({ ...BUNDLE, entryPoints: ENTRIES });
// Chunks that the add-ons' program shared with the agent would divide the agent into more files.
await build({ ...BUNDLE, entryPoints: { addons: "agent/privileged/addons/main.ts" }, splitting: false });
await build({
  ...BUNDLE,
  entryPoints: { hardware: "agent/core/placement/measure/hardware-program.ts" },
  splitting: false,
});

const page = await writePage();
await writeAddons();
await copyFile(WASM, join(OUT_DIR, basename(WASM)));
await copyFile("agent/services/failover/fence.sh", join(OUT_DIR, "fence.sh"));
for (const name of ["trivet.mjs", "addons.mjs"]) await chmod(join(OUT_DIR, name), 0o755);
await writeFile(
  join(OUT_DIR, "LICENSES.txt"),
  await licenseNotices([...Object.keys(metafile.inputs), ...page]),
);
await checkSize();

/** Writes the Kubernetes objects of all add-ons, by name. */
async function writeAddons() {
  const addons = {};
  for (const file of await readdir(ADDONS_DIR))
    addons[basename(file, ".yaml")] = loadAll(await readFile(join(ADDONS_DIR, file), "utf8"));
  await writeFile(join(OUT_DIR, "addons.json"), JSON.stringify(addons));
}

/** The dashboard, one page with all that it needs, as it goes to browsers. Returns the files that are in it. */
async function writePage() {
  const { outputFiles, metafile } = await build({
    entryPoints: [join(PAGE_DIR, "main.tsx"), join(PAGE_DIR, "page.css")],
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
    // Other nodes on this machine, for the time when the page's own node is dead.
    "connect-src 'self' http://127.0.0.1:* http://localhost:*",
    "img-src data:",
    "base-uri 'none'",
    "form-action 'none'",
  ].join("; ");
  const template = await readFile(join(PAGE_DIR, "page.html"), "utf8");
  const html = template
    .replace("POLICY", () => policy)
    .replace("/*STYLE*/", () => style)
    .replace("/*SCRIPT*/", () => script);
  const packed = gzipSync(html, { level: 9 });
  await writeFile(join(OUT_DIR, "dashboard.html.gz"), packed);
  if (packed.length > PAGE_BYTES_MAX) {
    console.error(`The dashboard has ${packed.length} bytes, but must have at most ${PAGE_BYTES_MAX}.`);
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

/** Prints the size of every output, and of all together. */
async function checkSize() {
  const loaded = new Set();
  const load = (path) => {
    const { entryPoint, imports } = metafile.outputs[path] ?? { imports: [] };
    if (loaded.has(path) || ON_DEMAND.includes(entryPoint)) return;
    loaded.add(path);
    for (const { path, external } of imports) if (!external) load(path);
  };
  for (const name of Object.keys(ENTRIES)) load(join(OUT_DIR, `${name}.mjs`));
  let [loadedBytes, packedBytes] = [0, 0];
  for (const file of (await readdir(OUT_DIR)).sort()) {
    const path = join(OUT_DIR, file);
    const bytes = await readFile(path);
    const packed = gzipSync(bytes);
    packedBytes += packed.length;
    if (loaded.has(path)) loadedBytes += bytes.length;
    tell(`${format(bytes.length)} ${format(packed.length)} gzip  ${path}`);
  }
  tell(`${format(loadedBytes)} of at most ${LOADED_BYTES_MAX} bytes of JavaScript that every agent loads`);
  tell(`${format(packedBytes)} of at most ${PACKED_BYTES_MAX} bytes in all, packed`);
  if (loadedBytes > LOADED_BYTES_MAX || packedBytes > PACKED_BYTES_MAX) {
    console.error("The bundle is over its budget: find what grew, or argue for a new one.");
    process.exitCode = 1;
  }
}

function tell(line) {
  if (!process.argv.includes("--quiet")) console.log(line);
}

function format(bytes) {
  return String(bytes).padStart(9);
}
