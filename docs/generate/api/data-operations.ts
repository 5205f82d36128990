import { type Loaded, READ_LEVELS, type RestoredObjects } from "../../../agent/core/datastore/sql-service.ts";
import { bytes, type Content, ERROR, json, type Operation, PRETTY } from "./operation.ts";
import {
  alwaysTrue,
  boolean,
  either,
  integer,
  list,
  map,
  named,
  nullable,
  number,
  object,
  oneOf,
  optional,
  shape,
  text,
  texts,
} from "./schema.ts";

const VALUE = named(
  "Value",
  either(
    "An SQL value. In a request, a boolean becomes 0 or 1, and an array of bytes becomes a BLOB. In a response, a BLOB is a base64 string, or an array of bytes with `blob_array`. An integer may need all 64 bits.",
    { type: ["string", "number", "boolean", "null"] },
    list("", integer()),
  ),
);
const NAMED_VALUES = map("Named parameters.", VALUE);

const STATEMENT = named(
  "Statement",
  either(
    'One SQL statement, in one of three forms. The first is a string. The second is an array of the SQL and its parameters, as in `["SELECT ?", 1]` or `["SELECT :a", {"a": 1}]`. The third is an object, which rqlite does not support.',
    text(),
    list("", either("", VALUE, NAMED_VALUES)),
    named(
      "StatementObject",
      shape("A statement that can check how many rows it has changed.", {
        sql: text("The SQL."),
        parameters: optional(
          either("The positional or the named parameters.", list("", VALUE), NAMED_VALUES),
        ),
        expect: optional(
          integer(
            "The number of rows that the statement must change. Any other number rolls back the whole request.",
          ),
        ),
      }),
    ),
  ),
);
const STATEMENTS = json(list("The statements, in the order in which they run.", STATEMENT));

const RESULT = named(
  "Result",
  shape("The result of one statement. As in rqlite, fields that are zero or empty are left out.", {
    last_insert_id: optional(integer("The rowid of the last inserted row.")),
    rows_affected: optional(integer("The number of rows that a write has changed.")),
    columns: optional(texts("The names of the columns. Absent with `associative`.")),
    types: optional(
      either("The types of the columns: in order, or by name with `associative`.", texts(), map("", text())),
    ),
    values: optional(list("The rows. Absent with `associative`.", list("", VALUE))),
    rows: optional(
      nullable(
        list(
          "With `associative`, the rows as objects. It is null for a write that returns no rows.",
          map("", VALUE),
        ),
      ),
    ),
    error: optional(text("Why the statement has failed.")),
    code: optional(text("The [error code](errors.md) of a statement that has failed.")),
  }),
);
const RESULTS = json(
  named(
    "Results",
    shape(
      "The results of a request. The status is 200 even if a statement has failed, so check each result for an `error`.",
      {
        results: list("One result for each statement that was run.", RESULT),
        time: optional(number("With `timings`, the duration of the request in seconds.")),
      },
    ),
  ),
);
export const RESTORED_OBJECTS = optional(
  object<RestoredObjects>("What has come back besides the tables and the etcd keys.", {
    objects: integer("The number of objects."),
    messages: integer("The number of retained messages."),
    tokens: list("The names of the access tokens. Only an admin can restore them.", text("")),
    timeZone: optional(text("The backup's time zone, if it has replaced another.")),
  }),
);
const LOADED = json(
  named(
    "LoadResults",
    shape("The outcome of an upload.", {
      results: list(
        "For a database, one result with the number of rows. For SQL, one result for each statement.",
        RESULT,
      ),
      loaded: optional(
        object<Loaded>("Present if the upload has objects, or if it or the cluster has etcd keys.", {
          rows: nullable(
            integer("The number of loaded rows, or null if the SQL tables were left unchanged."),
          ),
          keys: nullable(integer("The number of loaded etcd keys, or null if the keys were left unchanged.")),
          rest: RESTORED_OBJECTS,
        }),
      ),
    }),
  ),
);

const HOOKS = {
  hooks: boolean("With `false`, the apps do not run their upgrade hooks again."),
};
const READ_TIMEOUT = {
  timeout: text("The time limit, as a duration. The default is the setting `query-timeout-ms`."),
};
const WRITE_TIMEOUT = {
  timeout: text("The time limit, as a duration. The default is the setting `request-timeout-ms`."),
};
export const LONG_TIMEOUT = {
  timeout: text("The time limit, as a duration. The default is the setting `request-timeout-max-ms`."),
};
const SESSION = {
  session: integer(
    "The id from `POST /db/session`. A write that is sent again with the same `session` and `sequence` is applied only once.",
  ),
  sequence: integer("The write's number in its session, from 1. Use a higher number for each new write."),
};
const LEVEL = "The [read consistency](../http.md#read-consistency). The default is `linearizable`.";
const SQL_LEVEL = {
  level: oneOf(`${LEVEL} \`auto\` means \`weak\`.`, [...READ_LEVELS, "auto"]),
  freshness: text("For rqlite's clients. Any value turns the level `none` into `weak`."),
};
const TRANSACTION = {
  transaction: boolean("Applies all statements or none."),
  atomic: boolean("The old name of `transaction` in rqlite."),
};
const REDIRECT = {
  redirect: boolean("Responds with a redirect to the leader instead of forwarding the request."),
};
const REDIRECTS = {
  301: { description: "With `redirect`, the `Location` header has the same URL on the leader." },
};
const SQL_FORMAT = {
  db_timeout: text("A second time limit, for rqlite's clients. The shorter one applies."),
  associative: boolean("Returns each row as an object."),
  blob_array: boolean("Returns each BLOB as an array of bytes instead of base64."),
  timings: boolean("Adds the request's duration to the response."),
  ...PRETTY,
  ...REDIRECT,
};
const PARTS = ["sql", "etcd", "all"];
const ONLY = {
  only: oneOf("Loads only the SQL tables, or only the etcd keys. The default is `all`.", PARTS),
};
const DATABASE: Content = { "application/octet-stream": bytes("A SQLite file, which may be gzipped.") };

const BATON = optional(nullable(text("The baton of the last response, or null to open a connection.")));
const PIPELINE = {
  role: "reader",
  parameters: {
    timeout: text(
      "The time limit for each statement, as a duration. The default is the setting `query-timeout-ms` or `request-timeout-ms`. For a schema change, and for a transaction's first statement, it is `request-timeout-max-ms`.",
    ),
    ...SQL_LEVEL,
    ...SESSION,
  },
  body: json(
    shape("", {
      baton: BATON,
      requests: list("Hrana's requests, in the order in which they run.", { type: "object" }),
    }),
  ),
  response: json(
    shape("", {
      baton: nullable(text("The connection's state, for the next request. Null once it is closed.")),
      base_url: nullable(text("Always null.")),
      results: list(
        "One result for each request. An error also has a `trivet_code` from [Error codes](errors.md).",
        { type: "object" },
      ),
    }),
  ),
} as const;

export const SQL_OPERATIONS: readonly Operation[] = [
  {
    route: "POST /db/execute",
    role: "writer",
    id: "execute",
    description:
      "Runs statements that write. The response comes once a majority of the voters has the write on disk.",
    parameters: { ...TRANSACTION, ...SESSION, ...WRITE_TIMEOUT, ...SQL_FORMAT },
    body: STATEMENTS,
    response: RESULTS,
    others: REDIRECTS,
    example: [
      `curl '127.0.0.1:4001/db/execute?transaction' -d '[
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, what TEXT, cents INTEGER)",
  ["INSERT INTO sale (what, cents) VALUES (?, ?)", "tea", 250]]'`,
      '{"results":[{},{"last_insert_id":1,"rows_affected":1}]}',
    ],
  },
  {
    route: "GET /db/query",
    role: "reader",
    id: "queryByUrl",
    description: "Runs one query that is given in the URL.",
    parameters: { q: text("The SQL."), ...SQL_LEVEL, ...READ_TIMEOUT, ...SQL_FORMAT },
    required: ["q"],
    response: RESULTS,
    others: REDIRECTS,
    example: [
      "curl -G 127.0.0.1:4001/db/query --data-urlencode 'q=SELECT * FROM sale'",
      '{"results":[{"columns":["id","what","cents"],"types":["integer","text","integer"],"values":[[1,"tea",250]]}]}',
    ],
  },
  {
    route: "POST /db/query",
    role: "reader",
    id: "query",
    description: "Runs queries, which may have parameters.",
    parameters: { ...SQL_LEVEL, ...READ_TIMEOUT, ...SQL_FORMAT },
    body: STATEMENTS,
    response: RESULTS,
    others: REDIRECTS,
    example: [
      `curl '127.0.0.1:4001/db/query?associative' -d '[["SELECT * FROM sale WHERE cents > :min", {"min": 100}]]'`,
      '{"results":[{"types":{"id":"integer","what":"text","cents":"integer"},"rows":[{"id":1,"what":"tea","cents":250}]}]}',
    ],
  },
  {
    route: "POST /db/request",
    role: "writer",
    id: "request",
    description: "Runs any mix of reads and writes. A request that only reads is run as a query.",
    parameters: { ...TRANSACTION, ...SESSION, ...SQL_LEVEL, ...WRITE_TIMEOUT, ...SQL_FORMAT },
    body: STATEMENTS,
    response: RESULTS,
    others: REDIRECTS,
  },
  {
    route: "POST /db/session",
    role: "writer",
    id: "openSession",
    description:
      "Opens a session, which makes it safe to send a write again. A session expires after a day without use.",
    parameters: WRITE_TIMEOUT,
    response: json(shape("", { session: integer("The session's id.") })),
  },
  {
    ...PIPELINE,
    route: "POST /v3/pipeline",
    id: "pipeline3",
    description:
      "Serves libSQL's drivers, with version 3 of [Hrana](https://github.com/tursodatabase/libsql/blob/main/docs/HRANA_3_SPEC.md) over HTTP, in JSON. A [transaction](../sql.md#transactions) can span requests, and each request may go to any node. A statement that writes needs the role `writer`. A session covers the writes outside a transaction, and each of them uses the next sequence number.",
    example: [
      `curl 127.0.0.1:4001/v3/pipeline -d '{"requests": [{"type": "execute", "stmt": {"sql": "SELECT 250 AS cents"}}, {"type": "close"}]}'`,
      '{"baton":null,"base_url":null,"results":[{"type":"ok","response":{"type":"execute","result":{"cols":[{"name":"cents","decltype":null}],"rows":[[{"type":"integer","value":"250"}]],"affected_row_count":0,"last_insert_rowid":null}}},{"type":"ok","response":{"type":"close"}}]}',
    ],
  },
  {
    ...PIPELINE,
    route: "POST /v2/pipeline",
    id: "pipeline",
    description: "The same as `POST /v3/pipeline`, for drivers of version 2.",
  },
  {
    route: "POST /v3/cursor",
    role: "reader",
    id: "cursor",
    description: "Runs one batch of Hrana, and responds with a line for each row.",
    parameters: PIPELINE.parameters,
    body: json(shape("", { baton: BATON, batch: { type: "object" } })),
    response: {
      "application/x-ndjson": map("The next baton on the first line, and then Hrana's cursor entries.", {}),
    },
  },
  ...[2, 3].map(
    (version): Operation => ({
      route: `GET /v${version}`,
      role: "reader",
      id: version === 2 ? "probeHrana" : `probeHrana${version}`,
      description: `Tells a libSQL driver that version ${version} of Hrana is supported.`,
      response: json(shape("An empty object.", {})),
    }),
  ),
  {
    route: "GET /db/backup",
    role: "reader",
    id: "backUp",
    description:
      "Downloads a backup. A SQLite file includes the etcd keys only if the client has the role `admin`. If the etcd API listens on loopback, the role `local` is enough. `fmt=raw` and `only=etcd` need the same role. The file has the objects and the retained messages, and for an admin also the hashes of the access tokens.",
    parameters: {
      fmt: oneOf(
        "The default, `binary`, is a SQLite file, and so is `delete`. `sql` is a dump. `raw` is the node's own database file, which needs no free space on the node.",
        ["binary", "delete", "sql", "raw"],
      ),
      only: oneOf("Includes only the SQL tables, or only the etcd keys. The default is `all`.", PARTS),
      compress: boolean("Compresses the response with gzip."),
      noleader: boolean("Backs up this node's replica, however stale. This works without a quorum."),
      ...READ_TIMEOUT,
      ...REDIRECT,
    },
    response: {
      "application/vnd.sqlite3": bytes("A SQLite file."),
      "text/plain": text("With `fmt=sql`, a dump."),
      "application/gzip": bytes("With `compress`, either of them in gzip format."),
    },
    responseHeaders: {
      "trivet-left-out": oneOf("Present if the cluster has etcd keys that the backup omits.", ["etcd"]),
    },
    others: REDIRECTS,
  },
  {
    route: "POST /db/load",
    role: "local",
    id: "load",
    description:
      "Replaces all data with a SQLite file. If the body is SQL instead, it runs as one transaction on the existing data. Loading etcd keys needs the same role as backing them up.",
    parameters: { ...ONLY, ...HOOKS, ...LONG_TIMEOUT, ...PRETTY, ...REDIRECT },
    body: { ...DATABASE, "text/plain": text("An SQL script, up to the setting `body-limit`.") },
    response: LOADED,
    others: REDIRECTS,
  },
  {
    route: "POST /boot",
    role: "local",
    id: "boot",
    description:
      "Replaces all data with a SQLite file, for rqlite's clients. Unlike `/db/load`, it does not accept SQL.",
    parameters: {
      ...ONLY,
      ...HOOKS,
      keep: boolean("Has every replica keep the data that is replaced, until `DELETE /db/replaced`."),
      ...PRETTY,
    },
    body: DATABASE,
    response: LOADED,
  },
  {
    route: "GET /db/replaced",
    role: "local",
    id: "getReplaced",
    description:
      "Downloads a backup with every write up to the last `POST /boot?keep`. It takes the parameters of `GET /db/backup`. The status is 404 if this node keeps no such data.",
    response: { "application/vnd.sqlite3": bytes("A SQLite file.") },
    responseHeaders: { "trivet-revision": integer("Identifies the data.") },
  },
  {
    route: "DELETE /db/replaced",
    role: "local",
    id: "discardReplaced",
    description: "Has every replica delete the data that `POST /boot?keep` has kept.",
    parameters: {
      revision: integer("The `trivet-revision` of the data that you have saved. It is required."),
    },
    response: json(shape("An empty object.", {})),
  },
  {
    route: "POST /db/add",
    role: "writer",
    id: "addTables",
    description: "Adds the tables of a SQLite file to the database. Other writes wait in the meantime.",
    parameters: PRETTY,
    body: DATABASE,
    response: LOADED,
  },
];

const OBJECT = named(
  "StoredObject",
  shape("An object in a list or in a watch.", {
    kind: text("The object's kind."),
    namespace: text("The object's namespace, which may be empty."),
    name: text("The object's name."),
    uid: text("An id that is never reused. An object that is deleted and created again gets a new one."),
    revision: integer("The revision of the object's last change."),
    createdRevision: integer("The revision at which the object was created."),
    body: optional(text("The content in base64. A deleted object has none.")),
  }),
);
const OBJECT_LIST = json(
  named(
    "ObjectList",
    shape("One page of objects.", {
      revision: integer("The revision that the list reflects. Watch from here to get all later changes."),
      objects: list("The objects, sorted by namespace and then by name.", OBJECT),
      after: optional(text("Present if more objects may follow. Pass it as `after` to get the next page.")),
    }),
  ),
);
const CHANGES: Content = {
  "application/x-ndjson": either(
    "With `watch`, one of these on each line, until the client disconnects. An error ends the response.",
    named(
      "ObjectChange",
      shape("The changes of one revision. An idle watch gets a line without events every 10 seconds.", {
        revision: integer("The revision. To resume on any node, pass it as `from`."),
        events: list(
          "The objects that have changed.",
          shape("", { type: oneOf("The kind of change.", ["put", "delete"]), object: OBJECT }),
        ),
      }),
    ),
    ERROR,
  ),
};

const KIND = { kind: text("The kind of object, such as `till`.") };
const NAMESPACE = { ...KIND, namespace: text("The namespace. Write `-` for the empty namespace.") };
const KEY = { ...NAMESPACE, name: text("The object's name.") };
const WATCH = {
  watch: boolean("Streams the changes instead of returning the current state."),
  from: integer(
    "With `watch`, the last revision that the client has. By default, only new changes are sent.",
  ),
  ...READ_TIMEOUT,
};
const READ = { level: oneOf(LEVEL, READ_LEVELS), ...WATCH };
const PAGE = {
  limit: integer("The most objects on a page. The default and the maximum are 500."),
  after: text("The `after` of the previous page."),
  ...READ,
  ...PRETTY,
};
const OBJECT_WRITE = {
  role: "writer",
  parameters: {
    ...KEY,
    revision: integer(
      "Applies the write only if the object has this revision. 0 means that the object must not exist. Otherwise the status is 412.",
    ),
    ...SESSION,
    ...WRITE_TIMEOUT,
  },
  requestHeaders: {
    "If-Match": text(
      "The same as `revision`, with the object's `ETag`. `*` means that the object must exist.",
    ),
    "If-None-Match": oneOf("The same as `revision=0`.", ["*"]),
  },
} as const;
const REVISION = { revision: integer("The revision of this change.") };
const ETAG = { ETag: text("The object's revision, in quotes.") };

export const OBJECT_OPERATIONS: readonly Operation[] = [
  {
    ...OBJECT_WRITE,
    route: "PUT /objects/{kind}/{namespace}/{name}",
    id: "putObject",
    description:
      "Creates or replaces an object. The kinds that the cluster writes itself, such as `node`, are read-only.",
    body: { "application/octet-stream": bytes("The object's content, which can be any bytes.") },
    response: json(shape("", { ...REVISION, uid: text("The object's `uid`.") })),
    responseHeaders: ETAG,
    example: [
      `curl -X PUT 127.0.0.1:4001/objects/till/-/till-3 -d '{"state": "open"}'`,
      '{"revision":25,"uid":"4b41a8ac-5397-80b5-a17d-724ef036fc44"}',
    ],
  },
  {
    route: "GET /objects/{kind}/{namespace}/{name}",
    role: "reader",
    id: "getObject",
    description:
      "Reads or watches one object. The kinds that hold credentials need the role `admin`, here and in lists: `access`, `cluster`, `fleet`, `token` and `update`. A `fleet-app` object with a sealed value needs the role `local`, because it is returned decrypted.",
    parameters: { ...KEY, ...READ },
    response: { "application/octet-stream": bytes("The object's content."), ...CHANGES },
    responseHeaders: {
      ...ETAG,
      "trivet-uid": text("The object's `uid`."),
      "trivet-created-revision": text("The revision at which the object was created."),
    },
  },
  {
    ...OBJECT_WRITE,
    route: "DELETE /objects/{kind}/{namespace}/{name}",
    id: "deleteObject",
    description:
      "Deletes an object. Without a precondition, this succeeds even if the object does not exist.",
    response: json(shape("", REVISION)),
  },
  {
    route: "GET /objects/{kind}",
    role: "reader",
    id: "listKind",
    description: "Lists or watches the objects of one kind.",
    parameters: { ...KIND, ...PAGE },
    response: { ...OBJECT_LIST, ...CHANGES },
    example: [
      "curl 127.0.0.1:4001/objects/till",
      '{"revision":25,"objects":[{"kind":"till","namespace":"","name":"till-3","uid":"4b41a8ac-5397-80b5-a17d-724ef036fc44","revision":25,"createdRevision":25,"body":"eyJzdGF0ZSI6ICJvcGVuIn0="}]}',
    ],
  },
  {
    route: "GET /objects/{kind}/{namespace}",
    role: "reader",
    id: "listNamespace",
    description: "Lists or watches the objects of one kind in one namespace.",
    parameters: { ...NAMESPACE, ...PAGE },
    response: { ...OBJECT_LIST, ...CHANGES },
  },
  {
    route: "GET /objects",
    role: "reader",
    id: "watchObjects",
    description: "Watches the objects of all kinds. The kinds that hold credentials are left out.",
    parameters: WATCH,
    required: ["watch"],
    response: CHANGES,
  },
];

const MESSAGE = named(
  "StreamMessage",
  shape("A message of the stream. It has exactly one of `payload`, `text` and `hex`.", {
    id: integer("The message's number, which is the same on all nodes."),
    at: integer("The message's time, in milliseconds since 1970."),
    topic: text("The message's [topic](mqtt.md#device-topics)."),
    payload: optional({ description: "The payload, if it is JSON." }),
    text: optional(text("The payload, if it is other UTF-8 text.")),
    hex: optional(text("Any other payload, in hexadecimal digits.")),
  }),
);
const POSITION = named(
  "StreamPosition",
  shape("The reader's position. It is the first line, and is repeated after 10 idle seconds.", {
    id: integer("The id to pass as `from` in order to resume here."),
    lost: optional(
      nullable(
        integer(
          "The number of messages that were deleted before the client read them. Null means that the site has not reached `from`, so the response starts again at the beginning.",
        ),
      ),
    ),
  }),
);
const TABLE = text("The table's name.");

export const STREAM_OPERATIONS: readonly Operation[] = [
  {
    route: "POST /stream/capture",
    role: "writer",
    id: "capture",
    description:
      "Starts or stops capturing a table's changes into the stream. The table needs a primary key.",
    body: json(shape("", { table: TABLE, off: optional(boolean("True stops the capture.")) })),
    response: json(shape("", { captured: texts("The topics of all captured tables.") })),
    example: [`curl 127.0.0.1:4001/stream/capture -d '{"table": "sale"}'`, '{"captured":["$rows/sale"]}'],
  },
  {
    route: "GET /stream",
    role: "reader",
    id: "followStream",
    description: "Follows [the stream](../stream.md) until the client disconnects.",
    parameters: {
      topic: text(
        "MQTT topic filters, separated by commas. Write `#` as `%23`. By default, all topics are sent.",
      ),
      from: integer("The last id that the client has. By default, only new messages are sent."),
      ...READ_TIMEOUT,
    },
    requestHeaders: {
      "Last-Event-ID": text("Takes the place of `from`. A browser sends it when it reconnects."),
    },
    response: {
      "application/x-ndjson": either(
        "One of these on each line. An error ends the response.",
        MESSAGE,
        POSITION,
        ERROR,
      ),
      "text/event-stream": text(
        "If the `Accept` header asks for them, the same lines as server-sent events of the types `message`, `position`, `lost` and `problem`.",
      ),
    },
  },
  {
    route: "POST /stream/snapshot",
    role: "writer",
    id: "snapshot",
    description:
      "Appends the next rows of a captured table to the stream. Send `begin` in the first request, and repeat without it until `rows` is null.",
    body: json(
      shape("", {
        table: TABLE,
        begin: optional(boolean("True sends a `reset` message, and starts at the first row.")),
      }),
    ),
    response: json(
      shape("", {
        rows: optional(nullable(integer("The number of rows so far, or null at the end."))),
        mustWait: optional(
          alwaysTrue("Present instead of `rows` while head office is far behind. Try again later."),
        ),
      }),
    ),
  },
];
