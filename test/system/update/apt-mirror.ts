import { execFileSync } from "node:child_process";
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { needPrograms } from "../../harness/programs.ts";

/** The fields by which apt tells the real archives apart. */
const SUITES = {
  main: "Origin: Debian\nLabel: Debian\nSuite: stable\nCodename: trixie",
  security: "Origin: Debian\nLabel: Debian-Security\nSuite: stable-security\nCodename: trixie-security",
  raspberrypi:
    "Origin: Raspberry Pi Foundation\nLabel: Raspberry Pi Foundation\nSuite: stable\nCodename: trixie",
};
type Suite = keyof typeof SUITES;

interface Contents {
  /** A line of the control file. */
  readonly control?: string;
  readonly postinst?: string;
  /** A shell command that adds files to the package. It runs in the package's root. */
  readonly files?: string;
}

const BUILD = `rm -rf tree; mkdir -p tree/DEBIAN "$SUITE"
printf 'Package: %s\\nVersion: %s\\nArchitecture: all\\nMaintainer: a <a@localhost>\\nDescription: a test\\n%s\\n' "$NAME" "$VERSION" "$CONTROL" > tree/DEBIAN/control
printf '#!/bin/sh\\n%s\\n' "$POSTINST" > tree/DEBIAN/postinst; chmod 755 tree/DEBIAN/postinst
(cd tree; eval "$FILES")
dpkg-deb -Znone --build --root-owner-group tree "$SUITE/\${NAME}_$VERSION.deb"`;

/** apt ignores an index that is no newer than its copy, so each one is dated a second after the last. */
const INDEX = `mkdir -p "$SUITE"; cd "$SUITE"
for file in *.deb; do
    [ -e "$file" ] || continue
    dpkg-deb --field "$file" | grep .
    printf 'Filename: %s/%s\\nSize: %s\\nSHA256: %s\\n\\n' "$SUITE" "$file" $(stat -c %s "$file") $(sha256sum "$file" | head -c 64)
done > Packages
printf '%s\\nDate: %s\\nSHA256:\\n %s %s Packages\\n' "$FIELDS" "$(date -Ru -d @$DATE)" $(sha256sum Packages | head -c 64) $(stat -c %s Packages) |
    gpg --clearsign > InRelease
touch -d @$DATE InRelease Packages`;

/** A signed apt repository in a directory, with the suites that Raspberry Pi OS uses. */
export class AptMirror {
  readonly #directory: string;
  #dateS = Math.floor(Date.now() / 1_000) - 3_600;

  constructor(directory: string) {
    needPrograms("gpg", "dpkg-deb");
    this.#directory = directory;
    mkdirSync(join(directory, "gpg"), { recursive: true, mode: 0o700 });
    this.#run(
      "gpg --batch --passphrase '' --quick-generate-key mirror rsa2048 sign; gpg --export --armor > key.asc",
    );
    for (const suite of Object.keys(SUITES) as Suite[]) this.#index(suite);
  }

  /** Returns a shell command that makes this mirror a box's only source. The box finds the directory at `url`. */
  useAt(url: string): string {
    const lines = Object.keys(SUITES).map((suite) => `deb [signed-by=/etc/apt/mirror.asc] ${url} ${suite}/`);
    return `echo '${this.#run("cat key.asc")}' > /etc/apt/mirror.asc; echo '${lines.join("\n")}' > /etc/apt/sources.list`;
  }

  publish(suite: Suite, name: string, version: number, contents: Contents = {}): void {
    const { control: CONTROL = "", postinst: POSTINST = "", files: FILES = "" } = contents;
    this.#run(BUILD, { SUITE: suite, NAME: name, VERSION: `${version}`, CONTROL, POSTINST, FILES });
    this.#index(suite);
  }

  #index(suite: Suite): void {
    this.#run(INDEX, { SUITE: suite, FIELDS: SUITES[suite], DATE: `${this.#dateS++}` });
  }

  #run(script: string, variables: Readonly<Record<string, string>> = {}): string {
    const env = { ...process.env, ...variables, GNUPGHOME: join(this.#directory, "gpg") };
    const args = ["-ec", `trap 'gpgconf --kill gpg-agent' EXIT; ${script}`];
    return execFileSync("sh", args, { cwd: this.#directory, env, encoding: "utf8", stdio: "pipe" });
  }
}
