import { execFile } from "node:child_process";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { needPrograms } from "../../harness/programs.ts";

needPrograms("openssl", "faketime");

export const AUTHORITY = "basicConstraints=critical,CA:TRUE";
export const SERVER = "subjectAltName=IP:127.0.0.1";
/** A PEM block that is not a certificate. Nothing reads its content. */
export const CRL = "-----BEGIN X509 CRL-----\nAA==\n-----END X509 CRL-----\n";

/** All values are PEM. `chain` is the certificate followed by those of its issuers. */
export interface Issued {
  readonly path: string;
  readonly certificate: string;
  readonly chain: string;
  readonly key: string;
}

interface IssueOptions {
  /** The issuer. If omitted, the certificate is self-signed. */
  readonly by?: Issued;
  /** In the syntax of x509v3_config(5). */
  readonly extensions: readonly string[];
  /** The first of its 30 days of validity, relative to today. */
  readonly fromDay?: number;
}

let count = 0;

/** Makes a key and a certificate for the common name `name`, and leaves their files in `directory`. */
export async function issue(directory: string, name: string, options: IssueOptions): Promise<Issued> {
  const { by, extensions, fromDay = -1 } = options;
  const path = join(directory, `certificate-${count++}`);
  await writeFile(`${path}.cnf`, `[req]\ndistinguished_name=req\n[own]\n${extensions.join("\n")}\n`);
  await promisify(execFile)("faketime", [
    "-f",
    `${fromDay < 0 ? "" : "+"}${fromDay}d`,
    "openssl",
    "req",
    "-x509",
    "-days",
    "30",
    "-nodes",
    "-newkey",
    "ec",
    "-pkeyopt",
    "ec_paramgen_curve:P-256",
    "-subj",
    `/CN=${name}`,
    "-config",
    `${path}.cnf`,
    "-extensions",
    "own",
    "-out",
    `${path}.crt`,
    "-keyout",
    `${path}.key`,
    ...(by === undefined ? [] : ["-CA", `${by.path}.crt`, "-CAkey", `${by.path}.key`]),
  ]);
  const certificate = await readFile(`${path}.crt`, "utf8");
  return {
    path,
    certificate,
    chain: certificate + (by?.chain ?? ""),
    key: await readFile(`${path}.key`, "utf8"),
  };
}
