# Alerts for the metrics that the setting metrics-to sends. See docs/monitoring.md.
# Every box of a site reports the apps' state, so each rule picks the worst by site. Only the job `trivet` counts, because a pod may send any name.
groups:
  - name: trivet-apps
    rules:
      - alert: AppIsUnhealthy
        expr: max by (site, app) (trivet_app_info{job="trivet", state="unhealthy"})
        for: 5m
        annotations:
          summary: "Run: trivet app logs {{ $labels.app }} --site {{ $labels.site }} --since 1h"
      - alert: AppReleaseIsStuck
        expr: max by (site, app) (trivet_app_info{job="trivet", state=~"failed|waiting|installing"})
        for: 1h
        annotations:
          summary: "Run: trivet app status {{ $labels.app }} {{ $labels.site }}"
      - alert: AppRestartsOften
        expr: sum by (site, namespace, container) (increase(kube_pod_container_status_restarts_total{job="trivet"}[1h])) > 3
        annotations:
          summary: "Run: trivet app logs {{ $labels.namespace }} --site {{ $labels.site }} --grep exited"
      - alert: AppIsNotScraped
        expr: max by (site, namespace, pod) (up{job="pods"}) == 0
        for: 15m
        annotations:
          summary: "{{ $labels.pod }} does not answer on its metrics port, or has more than 500 series."
      - alert: BoxIsHot
        expr: max by (site, instance) (trivet_box_temperature_celsius{job="trivet"}) > 80
        for: 15m
        annotations:
          summary: "{{ $labels.instance }} at {{ $labels.site }} will slow down. Check its ventilation."
      - alert: BoxIsSilent
        expr: max by (site, instance) (last_over_time(up{job="trivet"}[1d])) unless max by (site, instance) (last_over_time(up{job="trivet"}[15m]))
        annotations:
          summary: "Run: trivet fleet status {{ $labels.site }}"
