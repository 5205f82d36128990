/** SQL modelled on well-known sample databases: the same tables and row counts, with generated data. */

interface SampleTable {
  readonly name: string;
  /** The column definitions. `references` adds a FOREIGN KEY clause for each of its elements. */
  readonly columns: readonly string[];
  readonly references: readonly string[];
  readonly rows: number;
  /** The values of row `n`, counting from 1. */
  readonly row: (n: number) => readonly (string | number | null)[];
}

const of = (n: number, count: number): number => (n % count) + 1;

/** The tables are in alphabetical order, so rows precede the rows that they reference. Employees reference each other. */
const NORTHWIND: readonly SampleTable[] = [
  {
    name: "Categories",
    columns: ["CategoryID INTEGER PRIMARY KEY AUTOINCREMENT", "CategoryName TEXT", "Picture BLOB"],
    references: [],
    rows: 8,
    row: (n) => [n, `Category ${n}`, null],
  },
  {
    name: "Customers",
    columns: ["CustomerID TEXT PRIMARY KEY", "CompanyName TEXT", "City TEXT"],
    references: [],
    rows: 91,
    row: (n) => [`C${n}`, `Customer's ${n}`, "Zürich"],
  },
  {
    name: "EmployeeTerritories",
    columns: [
      "EmployeeID INTEGER NOT NULL",
      "TerritoryID TEXT NOT NULL",
      "PRIMARY KEY (EmployeeID, TerritoryID)",
    ],
    references: [
      "(EmployeeID) REFERENCES Employees (EmployeeID)",
      "(TerritoryID) REFERENCES Territories (TerritoryID)",
    ],
    rows: 49,
    row: (n) => [of(n, 9), `T${n}`],
  },
  {
    name: "Employees",
    columns: [
      "EmployeeID INTEGER PRIMARY KEY AUTOINCREMENT",
      "LastName TEXT",
      "ReportsTo INTEGER",
      "Home TEXT",
    ],
    references: [
      "(ReportsTo) REFERENCES Employees (EmployeeID)",
      "(Home) REFERENCES Territories (TerritoryID)",
    ],
    rows: 9,
    row: (n) => [n, `Employee ${n}`, n < 9 ? n + 1 : null, `T${n}`],
  },
  {
    name: "Order Details",
    columns: [
      "OrderID INTEGER",
      "ProductID INTEGER",
      "UnitPrice NUMERIC",
      "PRIMARY KEY (OrderID, ProductID)",
    ],
    references: ["(OrderID) REFERENCES Orders (OrderID)", "(ProductID) REFERENCES Products (ProductID)"],
    rows: 2155,
    row: (n) => [of(n, 830), of(n, 77), 0.25 * n],
  },
  {
    name: "Orders",
    columns: [
      "OrderID INTEGER PRIMARY KEY AUTOINCREMENT",
      "CustomerID TEXT",
      "EmployeeID INTEGER",
      "OrderDate TEXT",
    ],
    references: [
      "(CustomerID) REFERENCES Customers (CustomerID)",
      "(EmployeeID) REFERENCES Employees (EmployeeID)",
    ],
    rows: 830,
    row: (n) => [n, `C${of(n, 91)}`, of(n, 9), "2016-07-04"],
  },
  {
    name: "Products",
    columns: ["ProductID INTEGER PRIMARY KEY AUTOINCREMENT", "ProductName TEXT", "CategoryID INTEGER"],
    references: ["(CategoryID) REFERENCES Categories (CategoryID)"],
    rows: 77,
    row: (n) => [n, `Product; ${n}`, of(n, 8)],
  },
  {
    name: "Regions",
    columns: ["RegionID INTEGER PRIMARY KEY", "RegionDescription TEXT"],
    references: [],
    rows: 4,
    row: (n) => [n, `Region ${n}`],
  },
  {
    name: "Territories",
    columns: ["TerritoryID TEXT PRIMARY KEY", "Contact INTEGER", "RegionID INTEGER"],
    references: ["(Contact) REFERENCES Employees (EmployeeID)", "(RegionID) REFERENCES Regions (RegionID)"],
    rows: 53,
    row: (n) => [`T${n}`, of(n, 9), of(n, 4)],
  },
];

/** Chinook has 15,607 rows. */
const CHINOOK: readonly SampleTable[] = [
  ["Album", 347, "Artist"],
  ["Artist", 275],
  ["Customer", 59, "Employee"],
  ["Employee", 8, "Employee"],
  ["Genre", 25],
  ["Invoice", 412, "Customer"],
  ["InvoiceLine", 2240, "Invoice", "Track"],
  ["MediaType", 5],
  ["Playlist", 18],
  ["PlaylistTrack", 8715, "Playlist", "Track"],
  ["Track", 3503, "Album", "MediaType", "Genre"],
].map((given) => {
  const [name, rows, ...parents] = given as [string, number, ...string[]];
  const counts = new Map([
    ["Artist", 275],
    ["Employee", 8],
    ["Customer", 59],
    ["Invoice", 412],
    ["Track", 3503],
  ]);
  const isOfPlaylist = name === "PlaylistTrack";
  return {
    name,
    columns: [
      ...(isOfPlaylist ? [] : [`${name}Id INTEGER PRIMARY KEY`, "Name NVARCHAR(120)"]),
      ...parents.map((parent, nth) => `Of${nth}${parent} INTEGER`),
      ...(name === "Track" ? ["Milliseconds INTEGER", "Bytes INTEGER", "UnitPrice NUMERIC(10,2)"] : []),
    ],
    references: parents.map((parent, nth) => `(Of${nth}${parent}) REFERENCES ${parent} (${parent}Id)`),
    rows,
    row: (n) => [
      ...(isOfPlaylist ? [] : [n, `${name} ${n}`]),
      ...parents.map((parent) => of(n, counts.get(parent) ?? 5)),
      ...(name === "Track" ? [343_719, 11_170_334, 0.99] : []),
    ],
  };
});

const SAMPLES = { northwind: NORTHWIND, chinook: CHINOOK } as const;

function literalOf(value: string | number | null): string {
  if (value === null) return "NULL";
  return typeof value === "number" ? String(value) : `'${value.replaceAll("'", "''")}'`;
}

/** Each table followed by its rows, one statement per row. */
export function sampleStatements(sample: keyof typeof SAMPLES): readonly string[] {
  return SAMPLES[sample].flatMap(({ name, columns, references, rows, row }) => [
    `DROP TABLE IF EXISTS [${name}]`,
    `CREATE TABLE [${name}] (\n  ${[...columns, ...references.map((key) => `FOREIGN KEY ${key}`)].join(",\n  ")})`,
    ...Array.from(
      { length: rows },
      (_, nth) =>
        `INSERT INTO [${name}] VALUES(${row(nth + 1)
          .map(literalOf)
          .join(",")})`,
    ),
  ]);
}

/** A query for the row count of each table. */
export function sampleCounts(sample: keyof typeof SAMPLES): string {
  return `SELECT ${SAMPLES[sample].map(({ name }) => `(SELECT count(*) FROM [${name}])`).join(" + ")}`;
}
