import { execFileSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { gzipSync } from "node:zlib";

/** Test images built from this machine's programs, because there is no registry here. Each is an archive in the format of `docker save`. */

export const BUSYBOX = "trivet.local/busybox:1";

/** Needs Debian's busybox-static. The image's file `/version` contains `version`. */
export function writeBusyboxImage(file: string, tag = BUSYBOX, version = ""): void {
  writeImage(file, tag, (root) => {
    writeFileSync(join(root, "version"), version);
    addBusybox(root);
  });
}

export function addBusybox(root: string): void {
  cpSync("/bin/busybox", join(root, "bin/busybox"));
  const applets = execFileSync("/bin/busybox", ["--list"], { encoding: "utf8" }).trim().split("\n");
  for (const name of applets) if (name !== "busybox") symlinkSync("busybox", join(root, "bin", name));
}

/** Writes an image with the Node that runs this test. The directory `app` becomes its `/app`. */
export function writeNodeImage(file: string, tag: string, app?: string): void {
  writeProgramImage(file, tag, process.execPath, app);
}

/** Writes an image with the program at `path`, and the libraries that Node needs. Those include the loader and libc. */
export function writeProgramImage(file: string, tag: string, path: string, app?: string): void {
  writeImage(file, tag, (root) => {
    if (app !== undefined) cpSync(app, join(root, "app"), { recursive: true });
    cpSync(path, join(root, "bin", basename(path)));
    const libraries = execFileSync("ldd", [process.execPath], { encoding: "utf8" }).match(/\/\S+/g) ?? [];
    for (const path of libraries) cpSync(path, join(root, path), { dereference: true });
  });
}

/** Writes an image with one file of random bytes, which nothing can compress and no box has yet. */
export function writeRandomImage(file: string, tag: string, bytes: number): void {
  writeImage(file, tag, (root) => writeFileSync(join(root, "random"), randomBytes(bytes)));
}

/** The part of the OCI distribution specification that a pull needs. It serves the files of a directory by their digests. */
const REGISTRY = `http.createServer(({ url }, response) => {
  const name = url.split("/").at(-1);
  const body = fs.readFileSync(path.join(process.argv[1], name));
  response.writeHead(200, { "content-type": "application/vnd.oci.image.manifest.v1+json", "content-length": body.length }).end(body);
}).listen(5000, "127.0.0.1");`;

/** Runs a registry with one image on a box's loopback, until `stop`. */
export async function serveImage(
  box: { readonly directory: string; run(command: readonly string[]): Promise<string> },
  name: string,
): Promise<{ readonly image: string; stop(): Promise<unknown> }> {
  const directory = join(box.directory, "registry");
  mkdirSync(directory);
  writeBusyboxImage(join(directory, "image.tar"), BUSYBOX, name);
  execFileSync("tar", ["-C", directory, "-xf", join(directory, "image.tar")]);
  const store = (type: string, body: Buffer) => {
    const digest = `sha256:${createHash("sha256").update(body).digest("hex")}`;
    writeFileSync(join(directory, digest), body);
    return { mediaType: `application/vnd.oci.image.${type}`, digest, size: body.length };
  };
  const config = store("config.v1+json", readFileSync(join(directory, "config.json")));
  const layers = [store("layer.v1.tar+gzip", gzipSync(readFileSync(join(directory, "layer.tar"))))];
  const manifest = Buffer.from(JSON.stringify({ schemaVersion: 2, config, layers }));
  store("manifest.v1+json", manifest);
  writeFileSync(join(directory, "1"), manifest);
  await box.run([
    "sh",
    "-c",
    '"$@" > /dev/null 2>&1 &',
    "start",
    process.execPath,
    "-e",
    REGISTRY,
    directory,
  ]);
  return { image: `localhost:5000/${name}:1`, stop: () => box.run(["pkill", "-f", `${directory}$`]) };
}

/** `fill` gets the directory that becomes the image's only layer. */
export function writeImage(file: string, tag: string, fill: (root: string) => void): void {
  const directory = mkdtempSync(join(tmpdir(), "trivet-image-"));
  const root = join(directory, "root");
  for (const name of ["bin", "tmp"]) mkdirSync(join(root, name), { recursive: true });
  fill(root);
  // Each box of a shop builds the image itself, and all must get the same bytes.
  execFileSync("tar", [
    "-C",
    root,
    "--mode=a+rX",
    "--mtime=@0",
    "--sort=name",
    "-cf",
    join(directory, "layer.tar"),
    ".",
  ]);
  const digest = createHash("sha256")
    .update(readFileSync(join(directory, "layer.tar")))
    .digest("hex");
  const config = {
    architecture: process.arch.replace("x64", "amd64"),
    os: "linux",
    config: { Env: ["PATH=/bin"] },
    rootfs: { type: "layers", diff_ids: [`sha256:${digest}`] },
  };
  writeFileSync(join(directory, "config.json"), JSON.stringify(config));
  const manifest = [{ Config: "config.json", RepoTags: [tag], Layers: ["layer.tar"] }];
  writeFileSync(join(directory, "manifest.json"), JSON.stringify(manifest));
  execFileSync("tar", ["-C", directory, "-caf", file, "manifest.json", "config.json", "layer.tar"]);
  rmSync(directory, { recursive: true });
}
