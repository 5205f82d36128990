/** A certificate and its private key, both in PEM. Intermediate certificates may follow the certificate. */
export interface CertificatePair {
  readonly cert: string;
  readonly key: string;
}
