# Prometheus alerts. Load them with rule_files: [prometheus-rules.yml]
groups:
  - name: trivet
    rules:
      - alert: TrivetNotReady
        expr: trivet_ready == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} is not ready to serve the database. See its /readyz for the reason."
      - alert: TrivetNextFailureStopsWrites
        expr: max by (job) (trivet_cluster_failures_tolerated) < 1
        for: 10m
        annotations:
          summary: "No fault tolerance: writes stop if one more box fails. Run `trivet status`."
      - alert: TrivetProblem
        expr: max by (job, severity) (trivet_problems{severity!="notice"}) > 0
        for: 10m
        annotations:
          summary: "The site has a problem ({{ $labels.severity }}). Run `trivet status`."
      - alert: TrivetBackupIsOld
        expr: time() - trivet_backup_last_success_timestamp_seconds > 2 * 86400
        annotations:
          summary: "{{ $labels.instance }} has had no successful backup for two days."
      - alert: TrivetLeaderChangesOften
        expr: rate(trivet_raft_leader_changes_total[1h]) * 3600 > 6
        for: 10m
        annotations:
          summary: "Frequent leader changes: the network or disks are too slow for the timeouts."
