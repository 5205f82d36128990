import { createReadStream, existsSync, type ReadStream } from "node:fs";
import type { IncomingMessage } from "node:http";
import { Readable } from "node:stream";
import { UsageError } from "../../cli/command.ts";
import { formatMib, showWhile } from "../../cli/transfer.ts";
import { isWebUrl } from "../../core/config/setting-kind.ts";
import { readAtMost } from "../../platform/async/read-at-most.ts";
import { fieldsOf, type JsonObject, parseJsonObject } from "../../platform/encoding/codec.ts";
import { printable } from "../../platform/text/text.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { isDockerHub, repositoryUrl } from "../../protocol/apps/catalog.ts";
import { type Blob, describeBlob, distinct } from "../../protocol/apps/release.ts";
import type { BrokerUrl } from "../../protocol/link/broker-url.ts";
import { Login, sendRequest, type WebOptions, type WebRequest } from "../../protocol/link/web.ts";
import { FLEET_FILE, type Fleet } from "../../server/fleet/fleet-file.ts";
import { REGISTRY_LOGIN_FILE, readPassword } from "../../server/fleet/secret-files.ts";
import { type Connection, readBrokerCa, readConnectionOptions } from "../../server/fleet/with-broker.ts";

const MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json";
const EMPTY = Buffer.from("{}");
const JSON_BYTES_MAX = 4 * 1024 * 1024;
const ERROR_BYTES_MAX = 1024 * 1024;
const MESSAGE_LENGTH_MAX = 500;
const PRIVATE_ECR = /\.dkr[.-]ecr(?:-fips)?\.[\w-]+\.(?:amazonaws\.com(?:\.cn)?|on\.aws)$/;
/** The repository of packages and systems, on the fleet's own server. */
export const ARTIFACTS = "software/artifacts";

/** A blob, and where to read it if the registry lacks it. Without a source, the registry must have it. */
export interface Upload extends Blob {
  readonly source?: Buffer | string;
}

/** Splits a registry's URL from the `USER:PASSWORD` in it. Throws a `UsageError`. */
export function parseRegistry(text: string): { readonly registry: string; readonly login: string | null } {
  if (!isWebUrl(text))
    throw new UsageError("--registry must be a URL, such as https://registry.example/shop");
  assertUsable(text);
  const { origin, pathname, username, password } = new URL(text);
  return {
    registry: origin + pathname,
    login: username ? decodeURIComponent(`${username}:${password}`) : null,
  };
}

/** Throws a `UsageError` if the registry cannot serve a fleet. */
function assertUsable(registry: string): void {
  const { hostname, pathname } = new URL(registry);
  if (PRIVATE_ECR.test(hostname))
    throw new UsageError(
      "Amazon ECR cannot be a fleet's registry: its passwords expire after 12 hours, and the sites cannot renew them. Use another registry",
    );
  if (isDockerHub(registry) && pathname === "/")
    throw new UsageError("The URL of Docker Hub must name your account, as in https://docker.io/ACCOUNT");
}

/**
 * One repository in the fleet's registry, which speaks the OCI distribution API. Nothing that it returns is trusted. The methods reject with
 * `command-failed`.
 */
export class Repository {
  readonly #url: string;
  readonly #web: WebOptions;

  /** The fleet's own server takes the same `login` as its broker. Throws a `UsageError` if the fleet has no usable registry. */
  constructor(
    fleet: Fleet,
    name: Parameters<typeof repositoryUrl>[1],
    login: BrokerUrl["login"],
    connection: Connection,
  ) {
    if (fleet.registry === null)
      throw new UsageError(`This fleet has no registry. Put the URL of one into "registry" in ${FLEET_FILE}`);
    assertUsable(fleet.registry);
    this.#url = repositoryUrl(fleet.registry, name);
    const access = {
      proxy: readConnectionOptions(connection).proxy,
      authorities: readBrokerCa(connection) ?? fleet.authorities,
    };
    const registryLogin =
      fleet.hasServer && login
        ? Login.basic(`${login.user}:${login.password}`)
        : new Login(readOwnLogin(connection));
    this.#web = { access, login: registryLogin, signal: new AbortController().signal };
  }

  urlOf({ sha256 }: Pick<Blob, "sha256">): string {
    return `${this.#url}blobs/sha256:${sha256}`;
  }

  /** Stores the blobs that the registry lacks, and an artifact that keeps them from being deleted. Resolves with the number of bytes sent. */
  async push(
    tag: string,
    uploads: readonly Upload[],
    annotations: Readonly<Record<string, string>> = {},
  ): Promise<number> {
    const config = { ...describeBlob(EMPTY), source: EMPTY };
    let sent = 0;
    for (const upload of distinct([config, ...uploads])) if (await this.#upload(upload)) sent += upload.bytes;
    const describe = ({ sha256, bytes }: Blob, mediaType: string) => ({
      mediaType,
      digest: `sha256:${sha256}`,
      size: bytes,
    });
    const manifest = {
      schemaVersion: 2,
      mediaType: MANIFEST_TYPE,
      artifactType: "application/vnd.trivet.v1",
      config: describe(config, "application/vnd.oci.empty.v1+json"),
      layers: distinct(uploads.length > 0 ? uploads : [config]).map((blob) =>
        describe(blob, "application/octet-stream"),
      ),
      annotations,
    };
    await this.#put(`manifests/${tag}`, MANIFEST_TYPE, Buffer.from(JSON.stringify(manifest)));
    return sent;
  }

  /** Resolves with null if the registry lacks the blob. The caller must check the hash of the body, and limit its size. */
  open(blob: Pick<Blob, "sha256">): Promise<IncomingMessage | null> {
    return this.#call(this.urlOf(blob), {});
  }

  /** Like `open`, for a blob that fits into memory. */
  async read(blob: Blob): Promise<Buffer | null> {
    const response = await this.open(blob);
    return response && this.#readBody(response, blob.bytes);
  }

  /** Resolves with the annotations of an artifact, or with none if there is no such tag. */
  async annotationsOf(tag: string): Promise<JsonObject> {
    return fieldsOf((await this.#readJson(`manifests/${tag}`))["annotations"]);
  }

  async listTags(): Promise<readonly string[]> {
    const { tags } = await this.#readJson("tags/list?n=1000");
    return Array.isArray(tags) ? tags.map(String) : [];
  }

  /** Deletes an artifact. The registry's garbage collection later deletes the blobs that no other artifact has. */
  async remove(tag: string): Promise<void> {
    const found = await this.#call(`manifests/${tag}`, {
      method: "HEAD",
      headers: { accept: MANIFEST_TYPE },
    });
    const digest = /^sha256:\w{64}$/.exec(`${found?.resume().headers["docker-content-digest"]}`);
    if (digest) (await this.#call(`manifests/${digest}`, { method: "DELETE" }))?.resume();
  }

  /** Resolves with false if the registry already has the blob. */
  async #upload({ source, ...blob }: Upload): Promise<boolean> {
    if ((await this.#call(this.urlOf(blob), { method: "HEAD" }))?.resume()) return false;
    if (source === undefined)
      throw this.#failed(`it no longer has the blob ${blob.sha256}. Deploy that version again`);
    // Any challenge comes in reply to this request, so the blob itself is sent only once.
    const started = await this.#call("blobs/uploads/", { method: "POST", headers: { "content-length": 0 } });
    const url = new URL(started?.resume().headers.location ?? "", this.#url);
    // The login goes to the first URL of each request.
    if (started === null || url.origin !== new URL(this.#url).origin)
      throw this.#failed("it does not start an upload");
    url.searchParams.append("digest", `sha256:${blob.sha256}`);
    await this.#put(url.href, "application/octet-stream", source, blob.bytes);
    return true;
  }

  async #put(path: string, type: string, source: Buffer | string, bytes = source.length): Promise<void> {
    let file: ReadStream | undefined;
    const body = (): Readable => {
      if (typeof source !== "string") return Readable.from([source]);
      file = createReadStream(source);
      return file;
    };
    const response = await showWhile(
      () => `uploading to the registry: ${formatMib(file?.bytesRead ?? 0)} of ${formatMib(bytes)}`,
      this.#call(path, { method: "PUT", headers: { "content-type": type, "content-length": bytes }, body }),
    );
    if (!response?.resume()) throw this.#failed("it has lost an upload. Try again");
  }

  async #readJson(path: string): Promise<JsonObject> {
    const response = await this.#call(path, { headers: { accept: `${MANIFEST_TYPE}, application/json` } });
    return (response && parseJsonObject(await this.#readBody(response, JSON_BYTES_MAX))) ?? {};
  }

  /** Resolves with a successful response, or with null for 404. */
  async #call(path: string, request: WebRequest): Promise<IncomingMessage | null> {
    const response = await sendRequest(new URL(path, this.#url).href, request, this.#web).catch(
      (cause: unknown) => {
        throw this.#failed(messageOf(cause));
      },
    );
    const { statusCode = 0 } = response;
    if (statusCode < 300) return response;
    const body = await this.#readBody(response, ERROR_BYTES_MAX);
    if (statusCode === 404) return null;
    if (statusCode === 401 || statusCode === 403) throw this.#failed("it has refused the login");
    const [{ message } = {}] = [parseJsonObject(body)?.["errors"] ?? []].flat().map(Object);
    throw this.#failed(printable(`HTTP ${statusCode} ${message ?? ""}`.trim().slice(0, MESSAGE_LENGTH_MAX)));
  }

  async #readBody(response: IncomingMessage, bytesMax: number): Promise<Buffer> {
    const body = await readAtMost(response, bytesMax).catch((cause: unknown) => {
      throw this.#failed(messageOf(cause));
    });
    if (body !== null) return body;
    throw this.#failed(`its response (HTTP ${response.statusCode}) exceeds the limit of ${bytesMax} bytes`);
  }

  #failed(why: string): TrivetError {
    return new TrivetError("command-failed", `Cannot use the registry ${new URL(this.#url).origin}: ${why}.`);
  }
}

function readOwnLogin({ registryLoginFile }: Connection): string | null {
  if (registryLoginFile !== undefined) return readPassword(registryLoginFile);
  return process.env["TRIVET_REGISTRY_LOGIN"] || readSitesLogin();
}

export function readSitesLogin(): string | null {
  return existsSync(REGISTRY_LOGIN_FILE) ? readPassword(REGISTRY_LOGIN_FILE) : null;
}

/** Returns the tag of a release or an artifact. Two desks may make the same number at once, and neither must replace the other's. */
export function tagOf({ number, sha256 }: { readonly number: number; readonly sha256: string }): string {
  return `${number}-${sha256.slice(0, 12)}`;
}
