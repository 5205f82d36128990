import { X509Certificate } from "node:crypto";
import { isIP, type Socket } from "node:net";
import { connect, createSecureContext, type SecureContext, type TLSSocket } from "node:tls";
import { TrivetError } from "../../platform/trivet-error.ts";
import { claimedNodeId } from "./authority.ts";
import type { NodeCertificate } from "./node-certificate.ts";
import { whyUntrusted } from "./server-trust.ts";

const KEEP_ALIVE_MS = 10_000;

/**
 * Connects to brokers over TLS. Another node's broker must present a certificate from this cluster, and its address is not checked. The
 * site's own MQTT broker must present a valid certificate for the requested host.
 */
export class TlsClient {
  /** Null if this node has no certificate, in which case other nodes cannot authenticate it. */
  readonly certificate: NodeCertificate | null;
  readonly #siteAuthorities: string | null;
  #context: SecureContext | null = null;
  readonly #nodes = new WeakMap<Socket, string>();

  constructor(options: {
    /** The client certificate, presented if the server requests one. */
    readonly certificate: NodeCertificate | null;
    /** The CA certificates for site brokers, as PEM. Null selects Node's built-in Mozilla list. */
    readonly siteAuthorities: string | null;
  }) {
    this.certificate = options.certificate;
    this.#siteAuthorities = options.siteAuthorities;
    this.certificate?.onRenewed(() => {
      this.#context = null;
    });
  }

  /**
   * Opens a connection. Writes are buffered until the server has been verified, and the socket fails if verification fails. Pass
   * `anyone` to skip the verification when sending only public data.
   */
  connect(
    address: { readonly host: string; readonly port: number },
    accepted: "trusted" | "anyone" = "trusted",
  ): TLSSocket {
    const { host, port } = address;
    const socket = connect({
      host,
      port,
      secureContext: this.#secureContext(),
      rejectUnauthorized: false,
      ...(isIP(host) === 0 ? { servername: host } : {}),
    });
    socket.once("connect", () => {
      socket.setNoDelay(true);
      socket.setKeepAlive(true, KEEP_ALIVE_MS);
    });
    // Hold back writes until the server is verified. Node happens to buffer them too, but does not guarantee it.
    socket.cork();
    socket.once("secureConnect", () =>
      this.#verify(socket, host, accepted).then(
        () => socket.uncork(),
        (error: Error) => socket.destroy(error),
      ),
    );
    return socket;
  }

  /** Rejects if the server is not accepted, or if its certificate cannot be read. */
  async #verify(socket: TLSSocket, host: string, accepted: "trusted" | "anyone"): Promise<void> {
    // Avoid `getPeerX509Certificate`: it removes the certificate from the socket's chain, and `whyUntrusted` needs the whole chain.
    const raw: Buffer | undefined = socket.getPeerCertificate().raw;
    const peer = raw && new X509Certificate(raw);
    const nodeId = peer === undefined ? null : (this.certificate?.authenticate(peer) ?? null);
    if (nodeId !== null) this.#nodes.set(socket, nodeId);
    if (accepted === "anyone" || nodeId !== null) return;
    const why = await whyUntrusted(socket, host, this.#siteAuthorities);
    if (why !== null) throw notTrusted(peer, why);
  }

  /** Returns the id of the authenticated node at the other end, or null for other servers, such as a site broker. */
  peerNodeId(socket: Socket): string | null {
    return this.#nodes.get(socket) ?? null;
  }

  #secureContext(): SecureContext {
    const { key, cert } = this.certificate?.credentials ?? {};
    this.#context ??= createSecureContext({
      // The first curve is the cheapest and is offered first. Site brokers may require one of the others.
      ecdhCurve: "X25519:prime256v1:secp384r1",
      ...(key === undefined || cert === undefined ? {} : { key, cert }),
      ...(this.#siteAuthorities === null ? {} : { ca: this.#siteAuthorities }),
    });
    return this.#context;
  }
}

/** The broker belongs to a node that has a different cluster key. */
export class ForeignNodeError extends TrivetError {
  readonly nodeId: string;

  constructor(nodeId: string) {
    super("failed", "the remote node has a different cluster key");
    this.nodeId = nodeId;
  }
}

function notTrusted(peer: X509Certificate | undefined, why: string): TrivetError {
  const nodeId = peer === undefined ? null : claimedNodeId(peer);
  if (nodeId !== null) return new ForeignNodeError(nodeId);
  return new TrivetError("failed", why);
}
