import { writeFile } from "node:fs/promises";
import { text } from "node:stream/consumers";
import { t } from "tap";
import { openUrl } from "../../../agent/protocol/link/web.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { needPrograms } from "../../harness/programs.ts";
import { selfSigned } from "../../harness/self-signed.ts";

needPrograms("openssl");

t.test("openUrl() downloads from nginx over HTTPS", async (t) => {
  const office = await HeadOffice.open(t);
  const { certificate } = await selfSigned(office.directory);
  const [port] = await freePorts(1);
  const secure = `https://127.0.0.1:${port}`;
  await writeFile(office.path("www/file"), "0123456789");
  await office.killWebServer();
  await office.startWebServer(`listen 127.0.0.1:${port} ssl; ssl_certificate tls.crt; ssl_certificate_key tls.key;
    location = /moved { return 302 ${secure}/file; } location = /loop { return 302 /loop; }`);
  const get = async (url: string, offset = 0, authorities: string | null = certificate): Promise<string> =>
    text(
      await openUrl(url, offset, {
        access: { proxy: null, authorities },
        signal: new AbortController().signal,
      }),
    );

  t.equal(await get(`${secure}/file`), "0123456789", "it trusts the broker's CA");
  t.equal(await get(`${office.url}moved`, 6), "6789", "it resumes through a redirect");
  await t.rejects(get(`${secure}/file`, 0, null), { code: "download-failed", message: /certificate/ });
  await t.rejects(get(`https://localhost:${port}/file`), { code: "download-failed", message: /certificate/ });
  await t.rejects(get(`${secure}/loop`), { message: /too many redirects$/ });
  await t.rejects(get(`${secure}/missing?token=secret`), { message: /:\d+\/\.\.\.: HTTP 404$/ });
});
