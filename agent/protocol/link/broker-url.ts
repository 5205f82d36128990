export interface BrokerUrl {
  /** The URL without its credentials. */
  readonly broker: string;
  readonly login: { readonly user: string; readonly password: string } | null;
}

export const BROKER_PORTS: Readonly<Record<string, number>> = {
  "mqtt:": 1883,
  "mqtts:": 8883,
  "ws:": 80,
  "wss:": 443,
};

export const BROKER_URL_ALLOWED =
  "expected SCHEME://[USER:PASSWORD@]HOST:PORT, where SCHEME is mqtt, mqtts, ws or wss (write %25 for %)";

/** Returns undefined if the text is not a valid broker URL. The WebSocket path defaults to `/mqtt`. */
export function parseBrokerUrl(text: string): BrokerUrl | undefined {
  if (!URL.canParse(text)) return undefined;
  const url = new URL(text);
  const { protocol, hostname, username, password, search, hash } = url;
  const port = url.port || BROKER_PORTS[protocol];
  const isWebSocket = protocol.startsWith("ws");
  const path = url.pathname === "/" || url.pathname === "" ? "" : url.pathname;
  if (!Number(port) || hostname === "" || search !== "" || hash !== "") return undefined;
  if (path !== "" && !isWebSocket) return undefined;
  const broker = `${protocol}//${hostname}:${port}${isWebSocket ? path || "/mqtt" : ""}`;
  try {
    const login = { user: decodeURIComponent(username), password: decodeURIComponent(password) };
    return { broker, login: login.user === "" ? null : login };
  } catch {
    // The credentials contain an invalid percent escape.
    return undefined;
  }
}
