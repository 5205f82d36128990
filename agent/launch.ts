#!/usr/bin/env node
// The entry point of the bundle. It loads the program only after the check, because an older Node could not even parse the rest.

const NODE_MAJOR_MIN = 26;

if (Number.parseInt(process.versions.node, 10) >= NODE_MAJOR_MIN) void import("./main.ts");
else {
  const found = `${process.execPath} is Node ${process.versions.node}`;
  process.stderr.write(`trivet: Trivet needs Node ${NODE_MAJOR_MIN} or newer, but ${found}.\n`);
  process.exitCode = 1;
}
