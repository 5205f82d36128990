# Debian's docker-registry on every box. It stores nothing for long: each pushed tag becomes an image archive of that box, and the boxes
# share it like any other. It listens only inside its pod, so pushing needs `kubectl port-forward`, and thus an admin's kubeconfig.
apiVersion: v1
kind: ConfigMap
metadata: { name: trivet-registry, namespace: kube-system }
data:
  config.yml: |
    version: 0.1
    log: { level: error, accesslog: { disabled: true } }
    storage: { filesystem: { rootdirectory: /store } }
    http: { addr: "127.0.0.1:32000" }
  archive.sh: |
    archive() {
      source=docker://127.0.0.1:32000/$1 file=pushed-$(echo "$1" | tr /: +@).tar
      skopeo inspect --raw --tls-verify=false "$source" > /var/tmp/manifest || return
      # Skip what is not an image, such as a Helm chart.
      grep -qE 'image\.(config|index)|container\.image|manifest\.list' /var/tmp/manifest || return 0
      rm -f "/images/.$file"
      skopeo --insecure-policy copy -q --src-tls-verify=false "$source" "oci-archive:/images/.$file:localhost:32000/$1" &&
        sync "/images/.$file" && mv "/images/.$file" "/images/$file" && sync /images && echo "Archived $1."
    }
    while sleep 1; do
      for link in $(find /store -path '*/_manifests/tags/*/current/link'); do
        [ ! -e "$link.done" ] || [ "$link" -nt "$link.done" ] || continue
        [ -z "$(find "$link.failed" -mmin -1 2> /dev/null)" ] || continue
        touch -r "$link" "$link.started"
        name=$(echo "$link" | sed 's|^/store/docker/registry/v2/repositories/||; s|/_manifests/tags/|:|; s|/current/link$||')
        if archive "$name"; then rm -f "$link.failed"; mv "$link.started" "$link.done"; else touch "$link.failed"; fi
      done
      [ "$(find /store -cmin -60 -print -quit)" ] || rm -rf /store/docker
    done
  check.sh: |
    find /store -name link.failed | grep . || exit 0
    echo "These tags could not be archived. This pod's log says why. Delete this pod to discard them."
    exit 1
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: trivet-registry, namespace: kube-system }
spec:
  selector: { matchLabels: { trivet.local/addon: registry } }
  template:
    metadata: { labels: { trivet.local/addon: registry } }
    spec:
      automountServiceAccountToken: false
      # The registry would take a Service's variable that begins with REGISTRY_ for a setting.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1
      tolerations: [{ operator: Exists, effect: NoSchedule }]
      containers:
        - name: registry
          image: trivet.local/box:1
          command: [/bin/sh, -ec, "skopeo --version; sh /config/archive.sh & exec docker-registry serve /config/config.yml"]
          readinessProbe: { exec: { command: [/bin/sh, /config/check.sh] }, timeoutSeconds: 10, failureThreshold: 1 }
          securityContext: { capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: usr, mountPath: /usr, readOnly: true }
            - { name: images, mountPath: /images }
            - { name: config, mountPath: /config }
            - { name: scratch, mountPath: /store, subPath: store }
            - { name: scratch, mountPath: /var/tmp, subPath: tmp }
      volumes:
        - { name: usr, hostPath: { path: /usr } }
        - { name: images, hostPath: { path: /var/lib/trivet-images } }
        - { name: config, configMap: { name: trivet-registry } }
        - { name: scratch, emptyDir: {} }
