import { X509Certificate } from "node:crypto";
import { isIP, type Socket } from "node:net";
import { connect, createSecureContext, type SecureContext, type TLSSocket } from "node:tls";
import { TrivetError } from "../platform/trivet-error.ts";
import { claimedNodeOf } from "./authority.ts";
import type { NodeCertificate } from "./node-certificate.ts";
import { distrustOf } from "./server-trust.ts";

const KEEP_ALIVE_MS = 10_000;

/**
 * Connects to brokers that take TLS: those of other nodes, whose certificates are of this cluster, wherever they are; and site brokers, whose
 * certificates must be in order, for the host that was asked for.
 */
export class TlsClient {
  /** Null: the nodes of a cluster cannot know this one. */
  readonly certificate: NodeCertificate | null;
  readonly #siteAuthorities: string | null;
  #context: SecureContext | null = null;
  readonly #nodes = new WeakMap<Socket, string>();

  constructor(options: {
    /** Shown to whoever asks for it; null: this node has none. */
    readonly certificate: NodeCertificate | null;
    /** Who signs the certificates of site brokers, PEM; null: the authorities that Node knows, which are Mozilla's. */
    readonly siteAuthorities: string | null;
  }) {
    this.certificate = options.certificate;
    this.#siteAuthorities = options.siteAuthorities;
    this.certificate?.onRenewed(() => {
      this.#context = null;
    });
  }

  /**
   * What is written to the socket leaves once the other side is known; if it is not whom it should be, the socket fails. `anyone`: for what
   * the whole world may hear, whoever is there is taken.
   */
  connect(
    address: { readonly host: string; readonly port: number },
    whom: "trusted" | "anyone" = "trusted",
  ): TLSSocket {
    const { host, port } = address;
    const socket = connect({
      host,
      port,
      secureContext: this.#presentContext(),
      rejectUnauthorized: false,
      ...(isIP(host) === 0 ? { servername: host } : {}),
    });
    socket.once("connect", () => {
      socket.setNoDelay(true);
      socket.setKeepAlive(true, KEEP_ALIVE_MS);
    });
    // Node holds it back, too, as it happens, but does not promise that.
    socket.cork();
    socket.once("secureConnect", () => {
      // `getPeerX509Certificate` would take it out of the chain, which `distrustOf` needs.
      const raw: Buffer | undefined = socket.getPeerCertificate().raw;
      const shown = raw && new X509Certificate(raw);
      const nodeId = shown === undefined ? null : (this.certificate?.nodeOf(shown) ?? null);
      if (nodeId !== null) this.#nodes.set(socket, nodeId);
      if (whom === "anyone" || socket.authorized || nodeId !== null) socket.uncork();
      else
        void distrustOf(socket, host, this.#siteAuthorities).then((why) =>
          why === null ? socket.uncork() : socket.destroy(notTrusted(shown, why)),
        );
    });
    return socket;
  }

  /** The node that has proved to be at the other end; null for others, such as a site broker. */
  nodeBehind(socket: Socket): string | null {
    return this.#nodes.get(socket) ?? null;
  }

  #presentContext(): SecureContext {
    const { key, cert } = this.certificate?.credentials ?? {};
    this.#context ??= createSecureContext({
      // The first is what is offered: the cheapest. Brokers of a site may have their own mind.
      ecdhCurve: "X25519:prime256v1:secp384r1",
      ...(key === undefined || cert === undefined ? {} : { key, cert }),
      ...(this.#siteAuthorities === null ? {} : { ca: this.#siteAuthorities }),
    });
    return this.#context;
  }
}

/** The broker is that of a node which has another cluster key. */
export class ForeignNodeError extends TrivetError {
  readonly nodeId: string;

  constructor(nodeId: string) {
    super("foreign-node", "the remote node has a different cluster key");
    this.nodeId = nodeId;
  }
}

function notTrusted(shown: X509Certificate | undefined, why: string): TrivetError {
  const nodeId = shown === undefined ? null : claimedNodeOf(shown);
  if (nodeId !== null) return new ForeignNodeError(nodeId);
  return new TrivetError("tls-not-trusted", why);
}
