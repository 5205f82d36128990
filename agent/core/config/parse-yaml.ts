import {
  type ConstructorOptions,
  constructFromEvents,
  EVENT_ID,
  type Event,
  parseEvents,
  YAMLException,
} from "js-yaml";

/** How much all aliases of a text may repeat. A few hundred bytes of nested aliases can stand for gigabytes. */
const REPEATED_MIB_MAX = 4;
/** What a value counts toward that limit besides its text, since an empty one takes memory too. */
const VALUE_BYTES = 8;
/** js-yaml has the same limit, but does not follow aliases. */
const DEPTH_MAX = 100;
/** The parser takes about 200 bytes for a value, and each value needs one of these. So they can be counted beforehand. */
const MARKS = /[\n\r,:?[{-]/g;
const MARKS_MAX = 2_000_000;
/** Each line that must be indented costs another pass over the text. This many characters take a few seconds. */
const REPARSED_LENGTH_MAX = 256 * 1024 * 1024;

export type YamlOptions = Pick<ConstructorOptions, "schema" | "json" | "maxAliases">;

export interface ParsedYaml {
  /** Without the empty ones, such as after a final `---`. */
  readonly documents: readonly unknown[];
  readonly events: readonly Event[];
  /** The text that the positions in `events` refer to. It has the same lines as the input. */
  readonly source: string;
}

/**
 * Use this for all YAML that Trivet reads. The `schema` decides what an unquoted value means. The result is small and shallow enough to be
 * walked like JSON. Throws a `YAMLException`, which names the line.
 */
export function parseYaml(text: string, options: YamlOptions): ParsedYaml {
  const { value: excess } = text.matchAll(MARKS).drop(MARKS_MAX).next();
  if (excess)
    throw new YAMLException(
      "it exceeds the limit of 2 million line ends, commas, colons, dashes and brackets",
    );
  const { source, events } = parseSyntax(text);
  assertAliasesBounded(source, events);
  // The limit on aliases also bounds the keys that `<<` copies.
  const all = constructFromEvents(events, { ...options, source, maxTotalMergeKeys: -1 });
  return { documents: all.filter((document) => document !== null), events, source };
}

/**
 * YAML wants each further line between brackets or quotes to be indented more than their key. kubectl and Helm do not, and manifests
 * often have the closing bracket right below the key. js-yaml has no option for that, so this indents those lines, which changes no value.
 */
function parseSyntax(text: string): { readonly source: string; readonly events: Event[] } {
  let source = text;
  for (let reparsed = 0; ; reparsed += source.length) {
    try {
      return { source, events: parseEvents(source, {}) };
    } catch (error) {
      const isDeficient = error instanceof YAMLException && error.reason === "deficient indentation";
      if (!isDeficient || error.mark === undefined || reparsed > REPARSED_LENGTH_MAX) throw error;
      const lineStart = error.mark.position - error.mark.column;
      if (source.startsWith("---", lineStart)) throw error;
      source = `${source.slice(0, lineStart)}  ${source.slice(lineStart)}`;
    }
  }
}

/** What a node amounts to once its aliases are expanded. */
interface Extent {
  bytes: number;
  depth: number;
}

/** Adds up what the aliases stand for, without expanding them. */
function assertAliasesBounded(source: string, events: readonly Event[]): void {
  const anchors = new Map<string, Extent>();
  const open: Extent[] = [];
  let repeatedBytes = 0;
  const addToParent = ({ bytes, depth }: Extent): void => {
    const parent = open.at(-1);
    if (parent === undefined) return;
    parent.bytes += bytes;
    parent.depth = Math.max(parent.depth, depth + 1);
  };

  for (const event of events) {
    if (event.type === EVENT_ID.DOCUMENT) {
      anchors.clear();
    } else if (event.type === EVENT_ID.POP) {
      const closed = open.pop();
      if (closed) addToParent(closed);
    } else if (event.type === EVENT_ID.ALIAS) {
      const refuse = (why: string): never => YAMLException.throwAt(source, event.anchorStart, why);
      const target = anchors.get(source.slice(event.anchorStart, event.anchorEnd)) ?? refuse("unknown alias");
      repeatedBytes += target.bytes;
      if (open.includes(target)) refuse("an alias is inside of its own anchor");
      if (open.length + target.depth > DEPTH_MAX) refuse(`aliases nest deeper than ${DEPTH_MAX} levels`);
      if (repeatedBytes > REPEATED_MIB_MAX * 2 ** 20)
        refuse(`aliases repeat more than the limit of ${REPEATED_MIB_MAX} MiB`);
      addToParent(target);
    } else {
      const isScalar = event.type === EVENT_ID.SCALAR;
      const extent = { bytes: VALUE_BYTES + (isScalar ? event.valueEnd - event.valueStart : 0), depth: 0 };
      if (event.anchorStart >= 0) anchors.set(source.slice(event.anchorStart, event.anchorEnd), extent);
      if (isScalar) addToParent(extent);
      else open.push(extent);
    }
  }
}
