import { CLUSTER_ROLES, groupOf } from "../../protocol/kubernetes/authority.ts";
import type { RevokedPerson } from "../../services/kubernetes/box-spec.ts";
import { describeStaleness } from "../../services/kubernetes/kubeconfig-stamp.ts";

/**
 * Returns the API server's authorization configuration. Before RBAC, the agent denies a kubeconfig that a revocation has ended, and says
 * why (see `KubeconfigCheck`). It is asked only about those, so all others work while it is down. While `revoked` is unknown, it is asked
 * about all. Pods, Kubernetes' components and root's own kubectl never wait for it. Nor do tunnels, which check their grant themselves.
 */
export function describeAuthorization(
  webhookFile: string,
  revoked: readonly RevokedPerson[] | undefined,
): string {
  const groups = JSON.stringify(Object.keys(CLUSTER_ROLES).map(groupOf));
  const webhook = {
    connectionInfo: { type: "KubeConfigFile", kubeConfigFile: webhookFile },
    subjectAccessReviewVersion: "v1",
    matchConditionSubjectAccessReviewVersion: "v1",
    matchConditions: [
      { expression: `request.groups.exists(group, group in ${groups})` },
      { expression: "!request.user.startsWith('grant:')" },
      // kubectl first asks which kinds of object there are. If that is refused, it prints "unknown" in place of the reason.
      {
        expression:
          "!has(request.nonResourceAttributes) || !request.nonResourceAttributes.path.matches('^/apis?(/|$)')",
      },
      { expression: revoked === undefined ? "true" : describeStaleness(revoked) },
    ],
    // The API server remembers the agent's answer for this long.
    unauthorizedTTL: "1s",
    timeout: "10s",
    failurePolicy: "Deny",
  };
  const authorizers = [
    { type: "Node", name: "node" },
    { type: "Webhook", name: "revocations", webhook },
    { type: "RBAC", name: "rbac" },
  ];
  return JSON.stringify({
    apiVersion: "apiserver.config.k8s.io/v1",
    kind: "AuthorizationConfiguration",
    authorizers,
  });
}
