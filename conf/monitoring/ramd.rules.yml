# Alerts on what the ramd daemons serve on their HTTP port, for Prometheus.
groups:
  - name: ramd
    rules:
      - alert: RamdDown
        expr: up{job=~"ramd.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "ramd on {{ $labels.instance }} does not answer"
          description: Its Postgres goes on, but nobody restarts or rewinds it.

      - alert: RamdNodesUnhealthy
        expr: max by (job) (ramd_cluster_nodes_total) - max by (job) (ramd_cluster_healthy_nodes) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} are not healthy"
          description: The command "pgraftctl status" shows which one, and what ramd does about it.

      - alert: RamdClusterProblem
        expr: max by (job, kind) (ramd_cluster_problem{severity!="outage"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has the problem {{ $labels.kind }}"
          description: pgraftctl status tells what helps.

      - alert: RamdFailoverWouldFail
        expr: max by (job, kind) (ramd_cluster_problem{severity="outage"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "a failover of {{ $labels.job }} may end in an outage: {{ $labels.kind }}"
          description: pgraftctl status tells what helps.

      - alert: RamdCommitsLost
        expr: max by (job) (ramd_cluster_unacknowledged_losses) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "a failover of {{ $labels.job }} may have lost commits"
          description: pgraftctl status tells how many, and pgraftctl acknowledge ends this alert.

      - alert: RamdNoPrimary
        # By who takes writes, and not by ramd_cluster_primary_node, which is the log's last word: a
        # primary that is dead stays named until there is another. A ramd that does not answer, or
        # knows nothing, has seen nobody either.
        expr: max by (job) (ramd_postgres_takes_writes or up{job=~"ramd.*"} * 0) < 1 unless on (job) ramd_site_standby == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "no server of {{ $labels.job }} takes writes"
          description: No ramd that answers has a primary with an open fence beside it.

      - alert: RamdReplicationLag
        expr: ramd_replication_lag_seconds > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the standby on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"
          description: It replays too slowly, or does not stream; then this is the time since the last transaction that it has.

      - alert: RamdStandbyCutOff
        expr: ramd_replication_streaming == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the standby on {{ $labels.instance }} does not stream"
          description: A failover to it would lose what was committed since, and the primary keeps its WAL on disk.

      - alert: RamdSiteLag
        expr: max by (job) (ramd_site_lag_seconds) > 120
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "the standby site of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          description: A loss of the primary site would lose the commits of this time.

      - alert: RamdSiteProblem
        expr: min by (job) (ramd_site_problem) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the sites of {{ $labels.job }} lack contact, or have the same role"
          description: pgraftctl site status tells which.

      - alert: RamdFailedOver
        expr: increase(ramd_failover_count_total[15m]) > 0
        labels:
          severity: info
        annotations:
          summary: "the primary of {{ $labels.job }} has moved"
          description: pgraftctl history tells when and why.
