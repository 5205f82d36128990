import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";

/** Creates a self-signed PEM certificate for 127.0.0.1, and writes it to `tls.crt` and `tls.key` in `directory`. Needs `openssl`. */
export async function selfSigned(
  directory: string,
  subject = "/CN=fleet",
): Promise<{ readonly certificate: string; readonly key: string }> {
  const names = ["-subj", subject, "-addext", "subjectAltName=IP:127.0.0.1", "-days", "2", "-nodes"];
  const paths = [join(directory, "tls.crt"), join(directory, "tls.key")] as const;
  const written = ["-out", paths[0], "-keyout", paths[1]];
  await promisify(execFile)("openssl", ["req", "-x509", "-newkey", "rsa:2048", ...names, ...written]);
  return { certificate: await readFile(paths[0], "utf8"), key: await readFile(paths[1], "utf8") };
}
