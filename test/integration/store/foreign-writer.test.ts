import { execFileSync, spawnSync } from "node:child_process";
import fs from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import t, { type Test } from "tap";
import { PAGE_BYTES } from "../../../agent/core/store/data/limits.ts";
import { DatabaseFile } from "../../../agent/core/store/engine/database-file.ts";
import { findEngineInternals } from "../../../agent/core/store/engine/engine-internals.ts";
import { loadSqliteWasm } from "../../../agent/core/store/engine/sqlite-wasm.ts";
import { needPrograms } from "../../harness/programs.ts";

needPrograms("python3");

const ROWS = 60;
const REBUILT = /app\.db: .* opened the database, so the page checksums are being rebuilt/;
const WRONG_PAGE = /app\.db: checksum mismatch on page \d+ of \d+/;
const SCHEMA = ["CREATE TABLE IF NOT EXISTS t (a INTEGER PRIMARY KEY, b BLOB)"];
const wasm = await loadSqliteWasm();
const internals = findEngineInternals(wasm);

/** A temporary directory with a checkpointed database that an agent has open. */
class Box {
  readonly directory: string;
  readonly path: string;
  file: DatabaseFile;

  private constructor(directory: string) {
    this.directory = directory;
    this.path = join(directory, "app.db");
    this.file = open(this.path);
  }

  static create(t: Test): Box {
    const box = new Box(makeDirectory(t));
    t.teardown(() => box.file.close());
    box.put("first");
    box.file.checkpoint();
    scrub(box.file);
    return box;
  }

  /** Commits a change to all pages, which stays in the write-ahead log. */
  put(text: string): void {
    const index = this.file.committed.index + 1;
    this.file.begin();
    for (let a = 0; a < ROWS; a += 1)
      this.file.run("INSERT OR REPLACE INTO t VALUES (?, ?)", [a, Buffer.alloc(600, `${text} ${a} `)]);
    this.file.commit({ index, term: 1 }, index);
  }

  restart(): void {
    this.stop();
    this.file = open(this.path);
  }

  stop(): void {
    this.file.checkpoint();
    this.file.close();
  }

  /** Copies the files as a kill would leave them right now, and returns the directory of the copy. */
  leftByKill(t: Test): string {
    return copyFiles(t, this.directory);
  }
}

function open(path: string): DatabaseFile {
  return new DatabaseFile(wasm, internals, { path, cacheKib: 512, schema: SCHEMA, mayBeDamaged: true });
}

function makeDirectory(t: Test): string {
  const directory = fs.mkdtempSync(join(tmpdir(), "trivet-foreign-"));
  t.teardown(() => fs.rmSync(directory, { recursive: true }));
  return directory;
}

function copyFiles(t: Test, directory: string): string {
  const copy = makeDirectory(t);
  for (const name of fs.readdirSync(directory))
    if (name !== "app.db.lock") fs.copyFileSync(join(directory, name), join(copy, name));
  return join(copy, "app.db");
}

function scrub(file: DatabaseFile): void {
  for (let page: number | null = 1; page !== null;) page = file.pages.scrub(page).next;
}

/** Runs every page check and returns the findings. */
function findings(file: DatabaseFile): readonly string[] {
  scrub(file);
  file.checkpoint();
  scrub(file);
  return file.pages.takeFindings().map(({ isDamage, text }) => `${isDamage ? "damage: " : ""}${text}`);
}

const OPEN_SCRIPT =
  "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('SELECT count(*) FROM t').fetchone()";

/** Opens the database with another program, as a technician might. */
function openWithPython(path: string): void {
  execFileSync("python3", ["-c", `${OPEN_SCRIPT}; c.close()`, path]);
}

function openAndGetKilled(path: string): void {
  const { signal } = spawnSync("python3", ["-c", `${OPEN_SCRIPT}; import os; os.kill(os.getpid(), 9)`, path]);
  if (signal !== "SIGKILL") throw new Error("python3 did not reach the point where it is killed");
}

/** Checks that the database is accepted as intact but written by another program, and that later corruption is still detected. */
function isTakenAsForeign(t: Test, path: string): void {
  const file = open(path);
  t.match(findings(file), [REBUILT], "one line says so");
  t.equal(file.connection.readValue("SELECT count(*) FROM t"), ROWS);
  file.close();
  const again = open(path);
  t.strictSame(findings(again), [], "and nothing after another start");
  again.close();
  flipInRow(path);
  const flipped = open(path);
  t.match(findings(flipped), [WRONG_PAGE]);
  flipped.close();
}

/** Flips a bit in a row, leaving the B-tree valid. */
function flipInRow(path: string): void {
  const bytes = fs.readFileSync(path);
  const at = bytes.lastIndexOf(" 42 ");
  bytes.writeUInt8(bytes.readUInt8(at + 1) ^ 0x01, at + 1);
  fs.writeFileSync(path, bytes);
}

t.test("another program opens a database whose agent crashed", async (t) => {
  const box = Box.create(t);
  box.put("second");
  const path = box.leftByKill(t);
  openWithPython(path);
  t.notOk(fs.existsSync(`${path}-wal`), "it has checkpointed the write-ahead log");
  isTakenAsForeign(t, path);
});

t.test(
  "another program opens the database after the agent crashed before its first checkpoint",
  async (t) => {
    const box = Box.create(t);
    box.restart();
    const path = box.leftByKill(t);
    openWithPython(path);
    isTakenAsForeign(t, path);
  },
);

t.test("the other program crashes too", async (t) => {
  const box = Box.create(t);
  box.put("second");
  const path = box.leftByKill(t);
  openAndGetKilled(path);
  // Its checkpoint had only written half a page.
  const wal = fs.readFileSync(`${path}-wal`);
  const page = wal.readUInt32BE(32);
  const file = fs.openSync(path, "r+");
  fs.writeSync(file, wal, 32 + 24, PAGE_BYTES / 2, (page - 1) * PAGE_BYTES);
  fs.closeSync(file);
  isTakenAsForeign(t, path);
});

t.test("another program opens a database whose agent stopped cleanly: nothing is reported", async (t) => {
  const box = Box.create(t);
  box.stop();
  openWithPython(box.path);
  box.file = open(box.path);
  t.strictSame(findings(box.file), []);
});

t.test("another program opens a database that an agent has open", async (t) => {
  const box = Box.create(t);
  box.put("second");
  openWithPython(box.path);
  box.put("third");
  t.match(findings(box.file), [REBUILT]);
  box.put("fourth");
  t.strictSame(findings(box.file), [], "it is reported once");
  box.stop();
  box.file = open(box.path);
  t.notMatch(findings(box.file), [/damage/]);
});

t.test(
  "if a database is removed but its checksums are not, the next database starts without them",
  async (t) => {
    const box = Box.create(t);
    box.stop();
    fs.rmSync(box.path);
    box.file = open(box.path);
    box.put("another");
    t.strictSame(findings(box.file), []);
  },
);

t.test("data written by another program is checked before it is served", async (t) => {
  const box = Box.create(t);
  box.put("second");
  const path = box.leftByKill(t);
  openWithPython(path);
  const bytes = fs.readFileSync(path);
  bytes.fill(0xff, bytes.length - PAGE_BYTES);
  fs.writeFileSync(path, bytes);
  t.match(
    t.throws(() => open(path)),
    { isDamage: true },
  );
});
