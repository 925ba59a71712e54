# When the alerts of conf/monitoring/ramd.rules.yml fire, for "promtool test rules".
rule_files:
  - ../../../conf/monitoring/ramd.rules.yml
evaluation_interval: 15s
tests:
  - name: a healthy cluster is silent
    interval: 15s
    input_series:
      - series: 'up{job="ramd", instance="a"}'
        values: "1x80"
      - series: 'up{job="ramd", instance="b"}'
        values: "1x80"
      - series: 'ramd_cluster_nodes_total{job="ramd", instance="a"}'
        values: "2x80"
      - series: 'ramd_cluster_healthy_nodes{job="ramd", instance="a"}'
        values: "2x80"
      - series: 'ramd_postgres_takes_writes{job="ramd", instance="a"}'
        values: "1x80"
      - series: 'ramd_postgres_takes_writes{job="ramd", instance="b"}'
        values: "0x80"
      - series: 'ramd_cluster_primary_node{job="ramd", instance="a"}'
        values: "1x80"
      - series: 'ramd_replication_lag_seconds{job="ramd", instance="b"}'
        values: "0x80"
      - series: 'ramd_replication_streaming{job="ramd", instance="b"}'
        values: "1x80"
      - series: 'ramd_failover_count_total{job="ramd", instance="a"}'
        values: "3x80"
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 15m
        exp_samples:
          - labels: "{}"
            value: 0

  - name: the primary dies, its ramd with it, and nobody can follow it; the log still names it
    interval: 15s
    input_series:
      - series: 'up{job="ramd", instance="a"}'
        values: "1x4 0x40"
      - series: 'up{job="ramd", instance="b"}'
        values: "1x44"
      - series: 'ramd_postgres_takes_writes{job="ramd", instance="a"}'
        values: "1x4 stale"
      - series: 'ramd_postgres_takes_writes{job="ramd", instance="b"}'
        values: "0x44"
      - series: 'ramd_cluster_primary_node{job="ramd", instance="b"}'
        values: "1x44"
      - series: 'ramd_cluster_nodes_total{job="ramd", instance="b"}'
        values: "2x44"
      - series: 'ramd_cluster_healthy_nodes{job="ramd", instance="b"}'
        values: "2x4 1x40"
      - series: 'ramd_replication_streaming{job="ramd", instance="b"}'
        values: "1x4 0x40"
      - series: 'ramd_replication_lag_seconds{job="ramd", instance="b"}'
        values: "0x4 15+15x40"
    alert_rule_test:
      - eval_time: 1m
        alertname: RamdNoPrimary
        exp_alerts: []
      - eval_time: 3m
        alertname: RamdNoPrimary
        exp_alerts:
          - exp_labels: {job: ramd, severity: critical}
            exp_annotations:
              summary: no server of ramd takes writes
              description: No ramd that answers has a primary with an open fence beside it.
      - eval_time: 3m
        alertname: RamdDown
        exp_alerts:
          - exp_labels: {job: ramd, instance: a, severity: critical}
            exp_annotations:
              summary: ramd on a does not answer
              description: Its Postgres goes on, but nobody restarts or rewinds it.
      - eval_time: 5m
        alertname: RamdNodesUnhealthy
        exp_alerts:
          - exp_labels: {job: ramd, severity: warning}
            exp_annotations:
              summary: 1 nodes of ramd are not healthy
              description: The command "pgraftctl status" shows which one, and what ramd does about it.
      - eval_time: 10m
        alertname: RamdStandbyCutOff
        exp_alerts:
          - exp_labels: {job: ramd, instance: b, severity: warning}
            exp_annotations:
              summary: the standby on b does not stream
              description: A failover to it would lose what was committed since, and the primary keeps its WAL on disk.
      - eval_time: 11m
        alertname: RamdReplicationLag
        exp_alerts:
          - exp_labels: {job: ramd, instance: b, severity: warning}
            exp_annotations:
              summary: the standby on b is 10m 0s behind
              description: It replays too slowly, or does not stream; then this is the time since the last transaction that it has.

  - name: no ramd answers, so that nobody is known to take writes
    interval: 15s
    input_series:
      - series: 'up{job="ramd-orders", instance="a"}'
        values: "0x20"
      - series: 'up{job="ramd-orders", instance="b"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 2m
        alertname: RamdNoPrimary
        exp_alerts:
          - exp_labels: {job: ramd-orders, severity: critical}
            exp_annotations:
              summary: no server of ramd-orders takes writes
              description: No ramd that answers has a primary with an open fence beside it.

  - name: the primary moves, which takes less than a minute and is told
    interval: 15s
    input_series:
      - series: 'up{job="ramd", instance="a"}'
        values: "1x80"
      - series: 'up{job="ramd", instance="b"}'
        values: "1x80"
      - series: 'ramd_postgres_takes_writes{job="ramd", instance="a"}'
        values: "1x9 0x70"
      - series: 'ramd_postgres_takes_writes{job="ramd", instance="b"}'
        values: "0x11 1x68"
      - series: 'ramd_failover_count_total{job="ramd", instance="a"}'
        values: "0x10 1x69"
    alert_rule_test:
      - eval_time: 3m
        alertname: RamdNoPrimary
        exp_alerts: []
      - eval_time: 4m
        alertname: RamdNoPrimary
        exp_alerts: []
      - eval_time: 4m
        alertname: RamdFailedOver
        exp_alerts:
          - exp_labels: {job: ramd, instance: a, severity: info}
            exp_annotations:
              summary: the primary of ramd has moved
              description: pgraftctl history tells when and why.

  - name: a problem is told with its kind, and a loss until it is acknowledged
    interval: 1m
    input_series:
      - series: 'ramd_cluster_problem{job="ramd", instance="a", kind="standby_refused", severity="outage"}'
        values: "1x10"
      - series: 'ramd_cluster_problem{job="ramd", instance="a", kind="archiving_fails", severity="fault"}'
        values: "1x10"
      - series: 'ramd_cluster_unacknowledged_losses{job="ramd", instance="a"}'
        values: "1x4 0x5"
    alert_rule_test:
      - eval_time: 2m
        alertname: RamdFailoverWouldFail
        exp_alerts:
          - exp_labels: {job: ramd, kind: standby_refused, severity: critical}
            exp_annotations:
              summary: "a failover of ramd may end in an outage: standby_refused"
              description: pgraftctl status tells what helps.
      - eval_time: 6m
        alertname: RamdClusterProblem
        exp_alerts:
          - exp_labels: {job: ramd, kind: archiving_fails, severity: warning}
            exp_annotations:
              summary: ramd has the problem archiving_fails
              description: pgraftctl status tells what helps.
      - eval_time: 2m
        alertname: RamdCommitsLost
        exp_alerts:
          - exp_labels: {job: ramd, severity: critical}
            exp_annotations:
              summary: a failover of ramd may have lost commits
              description: pgraftctl status tells how many, and pgraftctl acknowledge ends this alert.
      - eval_time: 6m
        alertname: RamdCommitsLost
        exp_alerts: []

  - name: a standby site needs no primary, but must keep up
    interval: 1m
    input_series:
      - series: 'ramd_postgres_takes_writes{job="ramd-west", instance="a"}'
        values: "0x10"
      - series: 'ramd_site_standby{job="ramd-west", instance="a"}'
        values: "1x10"
      - series: 'ramd_site_problem{job="ramd-west", instance="a"}'
        values: "1x10"
      - series: 'ramd_site_lag_seconds{job="ramd-west", instance="a"}'
        values: "0+60x10"
    alert_rule_test:
      - eval_time: 6m
        alertname: RamdNoPrimary
        exp_alerts: []
      - eval_time: 6m
        alertname: RamdSiteLag
        exp_alerts:
          - exp_labels: {job: ramd-west, severity: warning}
            exp_annotations:
              summary: the standby site of ramd-west is 6m 0s behind
              description: A loss of the primary site would lose the commits of this time.
      - eval_time: 6m
        alertname: RamdSiteProblem
        exp_alerts:
          - exp_labels: {job: ramd-west, severity: critical}
            exp_annotations:
              summary: the sites of ramd-west lack contact, or have the same role
              description: pgraftctl site status tells which.
