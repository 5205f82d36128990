# For `promtool test rules`. Site 0007 is well in each test, and must cause no alert.
rule_files: [../../../examples/prometheus-app-rules.yml]
tests:
  - name: an unhealthy app is one alert for all boxes, and a pod cannot raise it
    interval: 1m
    input_series:
      - { series: 'trivet_app_info{job="trivet",site="0421",instance="a",app="till",state="unhealthy"}', values: 1x10 }
      - { series: 'trivet_app_info{job="trivet",site="0421",instance="b",app="till",state="unhealthy"}', values: 1x10 }
      - { series: 'trivet_app_info{job="trivet",site="0007",instance="a",app="till",state="ready"}', values: 1x10 }
      - { series: 'trivet_app_info{job="pods",site="0007",app="till",state="unhealthy"}', values: 1x10 }
    alert_rule_test:
      - { eval_time: 4m, alertname: AppIsUnhealthy }
      - eval_time: 6m
        alertname: AppIsUnhealthy
        exp_alerts:
          - exp_labels: { site: "0421", app: till }
            exp_annotations: { summary: "Run: trivet app logs till --site 0421 --since 1h" }
  - name: a release is stuck, although its state changes
    interval: 1m
    input_series:
      - { series: 'trivet_app_info{job="trivet",site="0421",app="till",state="waiting"}', values: 1x30 stale }
      - { series: 'trivet_app_info{job="trivet",site="0421",app="till",state="failed"}', values: _x31 1x40 }
      - { series: 'trivet_app_info{job="trivet",site="0007",app="till",state="installing"}', values: 1x10 stale }
    alert_rule_test:
      - eval_time: 65m
        alertname: AppReleaseIsStuck
        exp_alerts:
          - exp_labels: { site: "0421", app: till }
            exp_annotations: { summary: "Run: trivet app status till 0421" }
  - name: restarts, scrapes, heat and silence
    interval: 1m
    input_series:
      - { series: 'kube_pod_container_status_restarts_total{job="trivet",site="0421",namespace="till",pod="a",container="web"}', values: 0+0.2x60 }
      - { series: 'kube_pod_container_status_restarts_total{job="trivet",site="0007",namespace="till",pod="a",container="web"}', values: 50x30 51x30 }
      - { series: 'up{job="pods",site="0421",namespace="till",pod="a"}', values: 0x60 }
      - { series: 'up{job="pods",site="0007",namespace="till",pod="a"}', values: 1x60 }
      - { series: 'trivet_box_temperature_celsius{job="trivet",site="0421",instance="a"}', values: 85x60 }
      - { series: 'trivet_box_temperature_celsius{job="trivet",site="0007",instance="a"}', values: 60x55 85x5 }
      - { series: 'up{job="trivet",site="0421",instance="b"}', values: 1x30 }
      - { series: 'up{job="trivet",site="0007",instance="b"}', values: 1x52 }
    alert_rule_test:
      - eval_time: 1h
        alertname: AppRestartsOften
        exp_alerts:
          - exp_labels: { site: "0421", namespace: till, container: web }
            exp_annotations: { summary: "Run: trivet app logs till --site 0421 --grep exited" }
      - eval_time: 1h
        alertname: AppIsNotScraped
        exp_alerts:
          - exp_labels: { site: "0421", namespace: till, pod: a }
            exp_annotations: { summary: "a does not answer on its metrics port, or has more than 500 series." }
      - eval_time: 1h
        alertname: BoxIsHot
        exp_alerts:
          - exp_labels: { site: "0421", instance: a }
            exp_annotations: { summary: "a at 0421 will slow down. Check its ventilation." }
      - eval_time: 1h
        alertname: BoxIsSilent
        exp_alerts:
          - exp_labels: { site: "0421", instance: b }
            exp_annotations: { summary: "Run: trivet fleet status 0421" }
