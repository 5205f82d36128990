import { t } from "tap";
import { readCsv } from "../../../agent/cli/tables/read-csv.ts";
import { RowSpool } from "../../../agent/cli/tables/row-spool.ts";
import { imported, type Options, publish, published } from "./read-both-ways.ts";

const CLEAN = "sku,name,price\njam,Konfitüre,3.75\ntea,Green tea,2.50\n";
const ROWS = [
  { sku: "jam", name: "Konfitüre", price: 3.75 },
  { sku: "tea", name: "Green tea", price: 2.5 },
];
const GERMAN = CLEAN.replaceAll(",", ";").replaceAll(".", ",");
const COLUMNS = "sku TEXT PRIMARY KEY, name TEXT, price REAL";

/** Returns a file whose column `v` has these values. */
function fileOf(values: readonly string[], separator = ";"): string {
  return `sku${separator}v\n${values.map((value, nth) => `s${nth}${separator}${value}\n`).join("")}`;
}

function declare(type: string): Options {
  return { columns: `sku TEXT PRIMARY KEY, v ${type}` };
}

for (const read of [imported, published]) {
  const valuesOf = async (file: string, options?: Options): Promise<readonly unknown[]> =>
    (await read(file, options)).map(({ v }) => v);

  t.test(`${read.name}: an untidy file gives the clean file's rows`, async (t) => {
    for (const [name, file] of Object.entries({
      clean: CLEAN,
      semicolons: CLEAN.replaceAll(",", ";"),
      tabs: CLEAN.replaceAll(",", "\t"),
      bars: CLEAN.replaceAll(",", "|"),
      "German Excel": `\ufeff${GERMAN.replaceAll("\n", "\r\n")}`,
      "quoted decimal commas": CLEAN.replace(/(\d)\.(\d+)/g, '"$1,$2"'),
      "euro signs": GERMAN.replace(/\d$/gm, "$&\u00a0€"),
      "dollar signs": CLEAN.replace(/\d\./g, "$$$&"),
      "mixed line ends": CLEAN.replace("\n", "\r\n").replace("75\n", "75\r").trimEnd(),
      "a blank first line": `\r\n${GERMAN}`,
      "empty rows": CLEAN.replaceAll("\n", "\n,,\n  \n\n"),
      "an empty last column": CLEAN.replaceAll("\n", ",\n"),
      "an empty first column": CLEAN.replace(/^(?=.)/gm, ","),
      "a separator after the header alone": CLEAN.replace("\n", ",\n"),
      "a separator after each row alone": CLEAN.replace(/\d$/gm, "$&,"),
      padding: CLEAN.replaceAll(",", " , "),
      "padded quotes": CLEAN.replace(/[^,\n]+/g, ' "$&" '),
      "a padded title": `Price list January,,\n,,\n${CLEAN}`,
      "a title with a comma": `Preise, "Januar"\n${GERMAN}`,
      comments: `# Exported: 2027-01-04\n# Source: ERP\n${CLEAN}`,
      "sep=": `sep=;\r\n${GERMAN}`,
    })) {
      t.strictSame(await read(file), ROWS, name);
      t.strictSame(await read(file, { columns: COLUMNS }), ROWS, `${name}, with declared types`);
    }
  });

  t.test(`${read.name}: a file that is not UTF-8 needs --encoding`, async (t) => {
    const windows = Buffer.from(CLEAN, "latin1");
    await t.rejects(read(windows), /line 2 is not UTF-8.*Konfit\ufffdre.*Konfitüre.*--encoding windows-1252/);
    t.strictSame(await read(windows, { encoding: "windows-1252" }), ROWS);
    for (const mark of ["\ufeff", ""])
      await t.rejects(read(Buffer.from(`${mark}sku,v\na,1\n`, "utf16le")), /--encoding utf-16/);
    t.strictSame(await read(Buffer.from(`\ufeff${CLEAN}`, "utf16le"), { encoding: "utf-16" }), ROWS);
    const long = Buffer.from(fileOf(Array(20_000).fill("茶茶")).replaceAll("\n", "\r\n"));
    await t.rejects(read(Buffer.concat([long, windows])), /line 20003 is not UTF-8/);
    await t.rejects(read(CLEAN, { encoding: "german" }), /Cannot read .*german/);
  });

  t.test(`${read.name}: a malformed table is refused with its line`, async (t) => {
    for (const [file, message] of [
      ["", /it is empty/],
      [Array.from({ length: 2_001 }, (_, nth) => `c${nth}`).join(), /more than 2000 columns/],
      ["sku,SKU\na,b\n", /the column SKU appears twice/],
      ['sku,v\r\na,"x\r\ny"\r\n\r\nb\r\n', /line 5 has 1 field instead of 2/],
      ["sku,v\na,2,50\n", /line 2 has a value in column 3, which line 1 does not name/],
      ["sku,v,note\na,1,\nb,2,50,\n", /line 3 has 4 fields instead of 3/],
      ['Title\nsku,v\na,b\nc,12" pizza\n', /line 4 has a stray quote/],
      ['sku,v\na,b\nc,"open\nd,e\n', /line 3 has a stray quote/],
      [`Details,,Values\n${CLEAN}`, /column 2, which line 1 does not name/],
      [",price\n0,2.5\n1,3.5\n", /no line up to line 2 names all columns/],
      [",colour\napple,red\npear,green\n", /either line 2 or the text above it names the columns/],
      ["name\nSmith, John\nDoe, Jane\nRoe, Jim\n", /either line 2 or the text above it/],
      ["sku,v\na,b\0\n", /line 2: v is "b\\u0000", which has a NUL/],
      [`sku,v\na,"${"x".repeat(3 * 2 ** 20)}`, /line 2 begins a row of more than 2 MiB/],
      [`sku,v\na${",".repeat(3 * 2 ** 20)}`, /line 2 begins a row of more than 2 MiB/],
    ] as const)
      await t.rejects(read(file), message);
  });

  t.test(`${read.name}: a number with two readings needs other numbers or --decimal`, async (t) => {
    const open = fileOf(["1.299", "250"]);
    await t.rejects(
      read(open),
      /line 2: v is "1.299", which is 1.299 with --decimal point, and 1299 with --decimal comma/,
    );
    t.strictSame(await valuesOf(open, { decimal: "comma" }), [1299, 250]);
    t.strictSame(await valuesOf(open, { decimal: "point" }), [1.299, 250]);
    t.strictSame(
      await valuesOf(fileOf(["1.299", "2,50", "-1.004,20", "1\u00a0000"])),
      [1299, 2.5, -1004.2, 1000],
    );
    t.strictSame(await valuesOf(fileOf(["1.299", "0.125", "−1'000.5"])), [1.299, 0.125, -1000.5]);
    t.strictSame(await valuesOf(fileOf(["1.299", "250"], ",")), [1.299, 250]);
    t.strictSame(await valuesOf(fileOf(['"1,299"', "2.5"], ",")), [1299, 2.5]);
    await t.rejects(read(fileOf(['"1,299"', "250"], ",")), /--decimal comma/);
    await t.rejects(read(fileOf(["1.299", '"2,50"'], ",")), /--decimal comma/, "one slip decides nothing");
    await t.rejects(read(fileOf(["1.299", "2,50", "2.75"])), /--decimal comma/);
    await t.rejects(read(fileOf(["1.299 €"], ",")), /--decimal comma/, "no program writes a currency");
    await t.rejects(read("sku;weight;v\na;0.5;1.299\n"), /--decimal comma/, "another column decides nothing");
    t.strictSame(await valuesOf("sku;weight;v\na;0,5;1.299\n"), [1299]);
  });

  t.test(`${read.name}: a date with two readings needs other dates or --dates`, async (t) => {
    const open = fileOf(["04.01.2027", "1/4/2027"]);
    for (const options of [{}, declare("DATE")]) {
      await t.rejects(
        read(open, options),
        /line 2: .* 2027-01-04 with --dates dmy, and 2027-04-01 with --dates mdy/,
      );
      t.strictSame(await valuesOf(open, { ...options, dates: "dmy" }), ["2027-01-04", "2027-04-01"]);
    }
    t.strictSame(await valuesOf(fileOf(["1/4/2027", "1/31/2027 9:30"])), ["2027-01-04", "2027-01-31 09:30"]);
    const spellings = ["2027/1/4", "4 Jan 2027", "January 4, 2027", "04-JAN-2027"];
    t.strictSame(await valuesOf(fileOf(spellings)), Array(4).fill("2027-01-04"));
    t.strictSame(await valuesOf(open, declare("TEXT")), ["04.01.2027", "1/4/2027"]);
  });

  t.test(`${read.name}: a value that does not fit its declared type is refused`, async (t) => {
    for (const [type, values] of Object.entries({
      INTEGER: ["2,5", "n/a", "9223372036854775808", "4.00638E+12", "1e-400"],
      REAL: ["2.5 kg", "NaN", "1e999", "9007199254740993.5", "1,2,3"],
      "DECIMAL(6, 2)": ["free"],
      BOOLEAN: ["2"],
      DATE: ["2027-02-30", "31.01.27", "46391", "20270104", "soon", "2027-01-04 25:00"],
    }))
      for (const value of values)
        await t.rejects(read(fileOf([value]), declare(type)), /line 2: v is "/, value);
    await t.rejects(read(fileOf(["5 €", "7 $"]), declare("REAL")), /line 3: .*not in € like/);
    await t.rejects(read(fileOf([""]), declare("TEXT NOT NULL")), /line 2: v is missing/);
    t.strictSame(await valuesOf(fileOf(["12.0", "1.2E+01", "+012", '""']), declare("INT")), [
      12,
      12,
      12,
      null,
    ]);
    t.strictSame(await valuesOf(fileOf(["TRUE", "no"]), declare("BOOLEAN")), [1, 0]);
  });

  t.test(`${read.name}: a guessed type changes no code`, async (t) => {
    for (const codes of [
      ["007", "7"],
      ["+4930123", "+4940123"],
      ["12E3", "12000"],
      ["1e5", "2e3", "417"],
      ["-007", "-7"],
      ["Marlboro 20 2024", "Decaf 12 2023"],
      ["100.200.300", "100.200.301"],
      ["555 123 456", "555 123 457"],
      ["12345678901234567890", "1"],
    ])
      t.strictSame(await valuesOf(fileOf(codes)), codes);
    t.strictSame(await valuesOf(fileOf(["0.5", "1e3"])), [0.5, 1000], "beside a fraction, it is a number");
    await t.rejects(read(fileOf(["1.1", "1.10"])), /line 3: v is "1.10", which equals "1.1" as a number/);
    await t.rejects(read(fileOf(["1", "2", "2.5O"])), /line 4: v is "2.5O", which is not an INTEGER/);
    t.strictSame(await read("sku\n1.1\n1.10\n"), [{ sku: "1.1" }, { sku: "1.10" }]);
    t.strictSame(await read("sku\n1\n2\nA7\n"), [{ sku: "1" }, { sku: "2" }, { sku: "A7" }]);
  });

  t.test(`${read.name}: a last row of totals is refused, and a product named Total is not`, async (t) => {
    for (const row of [
      "Total,,6.25",
      "Summe:,2 products,6.25",
      ",,6.25",
      "Total,,99",
      "Total,,",
      "Total (2 items),,6.25",
    ])
      await t.rejects(read(`${CLEAN}${row}\n,,\n`), /line 4 is a row of totals/, row);
    await t.rejects(read(`${GERMAN}Gesamt;alle;6,25 €\n`), /line 4 is a row of totals/);
    t.equal((await read(`${CLEAN}Total,Toothpaste,1.99\n`)).length, 3);
    t.equal((await read(`${CLEAN}Total Care,,1.99\n`)).length, 3);
    t.equal((await read(`${CLEAN}set,,6.25\n`)).length, 3);
  });

  t.test(`${read.name}: totals above other rows are refused, and so is a note below the table`, async (t) => {
    for (const rows of [",,6.25\nPrices include VAT,,\n", "Subtotal,,6.25\nnut,Nuts,1.20\n"])
      await t.rejects(read(CLEAN + rows), /line 4 is a row of totals.*--all-rows/, rows);
    await t.rejects(read(`${CLEAN},,\nPrices include VAT,,\nPage 1,,\n`), /line 5 is a note below the table/);
    t.equal((await read(`${CLEAN}Total,,1.99\nnut,Nuts,1.20\n`)).length, 4);
    t.equal((await read(`${CLEAN}nut,,\n`)).length, 3);
    t.equal((await read(`${CLEAN}Total,,6.25\n`, { hasOnlyRows: true })).length, 3);
  });

  t.test(`${read.name}: a title with as many commas as the header is not taken for it`, async (t) => {
    const titled = "Price list, January 2027\nsku,name\ntea,Green tea\n";
    await t.rejects(read(titled), /line 1 may be a title/);
    t.strictSame(await read("sku, v\ntea,2.50\n"), [{ sku: "tea", v: 2.5 }]);
    t.strictSame(await read("sku, v\ntea, green\n"), [{ sku: "tea", v: "green" }]);
  });
}

t.test("marks between thousands do not make a column REAL", async (t) => {
  const typesOf = async (file: string, options?: Options): Promise<string> =>
    (await publish(file, options)).schema.columns.map(({ type }) => type).join();
  t.equal(await typesOf('sku,price,stock\na,2.50,"1,200"\n'), "TEXT,REAL,INTEGER");
  t.equal(await typesOf("sku;price;stock\na;2,50;1.200\n"), "TEXT,REAL,INTEGER");
  t.equal(await typesOf("sku;price;kg\na;2,50;1,200\n"), "TEXT,REAL,REAL");
  t.equal(await typesOf("sku;stock\na;1.200\n", { decimal: "comma" }), "TEXT,INTEGER");
});

t.test("a later release is checked against the types of the one before", async (t) => {
  const dated = await publish(fileOf(["2027-01-04"]), declare("DATE"));
  t.equal(dated.schema.columns[1]?.type, "TEXT", "sites of every version know this type");
  await t.rejects(publish(fileOf(["04.01.2027"]), {}, dated), /--dates dmy/);
  await t.rejects(publish(fileOf(["1.1", "1.10"]), {}, await publish(fileOf(["1.1"]))), /but not as a code/);
  await t.rejects(publish(fileOf(["1e5"]), {}, await publish(fileOf(["7"]))), /is not an INTEGER/);
  const texts = await publish(fileOf(["31.01.2027"]), declare("TEXT"));
  t.strictSame(await published(fileOf(["30.01.2027"]), {}, texts), [{ sku: "s0", v: "30.01.2027" }]);
  await t.rejects(
    publish(fileOf(["007"]), {}, await publish(fileOf(["7"]))),
    /"007", which is not an INTEGER/,
  );
});

t.test("publishing refuses what a site cannot hold", async (t) => {
  await t.rejects(publish(fileOf(["YWI="]), declare("BLOB")), /the column v is a BLOB/);
  await t.rejects(publish(fileOf(["Inf"]), declare("REAL")), /line 2: a number is infinite/);
  await t.rejects(publish(fileOf(["x".repeat(65_536)])), /line 2: it exceeds 64 KiB/);
  using spool = new RowSpool(2 ** 20);
  t.throws(() => spool.add([1, ["x".repeat(2 ** 20)]]), /the rows exceed 1 MiB/);
});

t.test("the NULLs in an export of one column are not skipped in silence", async (t) => {
  using spool = new RowSpool();
  const path = `${t.testdir({ "note.csv": "note\na\n\n\nb\n" })}/note.csv`;
  const format = { encoding: "utf-8", decimal: undefined, dates: undefined, hasOnlyRows: false };
  const { notes } = await readCsv({ path, format }, spool);
  t.strictSame(notes, ["note.csv: skipped 2 empty rows. To keep them as NULLs, pass --all-rows"]);
});
