import type { ClientRequest, IncomingMessage } from "node:http";

/** The most 1xx responses that may precede the final one. */
const INTERIM_MAX = 16;
/** The limit for the body of an error response, which callers keep in memory even if they would stream a successful one. */
const ERROR_BYTES_MAX = 4 * 1024 * 1024;

/**
 * Resolves once the headers of the response have arrived, and rejects if the request ends in any other way. The body fails once more than
 * `bodyBytesMax` have arrived. The caller must give the request a deadline.
 *
 * Use this for every request. Waiting for the `response` event is not enough: after "101 Switching Protocols", Node emits neither
 * `response` nor `error`, and ignores the request's signal and timeout.
 */
export function responseTo(request: ClientRequest, bodyBytesMax: number): Promise<IncomingMessage> {
  let interim = 0;
  let bodyBytes = 0;
  return new Promise((resolve, reject) => {
    // This listener must stay, because a malformed body fails the request as well as the response.
    request.on("error", reject);
    request.once("close", () => reject(new Error("the server sent no usable HTTP response")));
    request.on("information", () => {
      if (++interim > INTERIM_MAX) request.destroy(new Error("the server sends only interim responses"));
    });
    request.once("response", (response) => {
      const bytesMax = Math.min(
        bodyBytesMax,
        [200, 206].includes(response.statusCode ?? 0) ? Infinity : ERROR_BYTES_MAX,
      );
      onBodyBytes(response, (length) => {
        bodyBytes += length;
        if (bodyBytes > bytesMax) response.destroy(new Error(`the response exceeds ${bytesMax} bytes`));
      });
      resolve(response);
    });
  });
}

/**
 * Calls `count` with the size of each piece of the body as it arrives. A `data` listener cannot do this job: it makes the stream flow
 * whenever the reader takes a break, and those pieces are lost.
 */
export function onBodyBytes(response: IncomingMessage, count: (length: number) => void): void {
  const push = response.push.bind(response);
  response.push = (piece: Buffer | null) => {
    if (piece !== null) count(piece.length);
    return push(piece);
  };
}
