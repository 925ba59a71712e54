# When the alerts of conf/monitoring/pgraft.rules.yml fire, for "promtool test rules".
rule_files:
  - ../../../conf/monitoring/pgraft.rules.yml
evaluation_interval: 15s
tests:
  - name: a healthy cluster of three is silent
    interval: 15s
    input_series:
      - series: 'up{job="pgraft", instance="a"}'
        values: "1x80"
      - series: 'pgraft_up{job="pgraft", instance="a"}'
        values: "1x80"
      - series: 'pgraft_is_leader{job="pgraft", instance="a"}'
        values: "1x80"
      - series: 'pgraft_is_leader{job="pgraft", instance="b"}'
        values: "0x80"
      - series: 'pgraft_is_primary{job="pgraft", instance="a"}'
        values: "1x80"
      - series: 'pgraft_fenced{job="pgraft", instance="a"}'
        values: "0x80"
      - series: 'pgraft_has_quorum{job="pgraft", instance="a"}'
        values: "1x80"
      - series: 'pgraft_voters{job="pgraft", instance="a"}'
        values: "3x80"
      - series: 'pgraft_voters_reachable{job="pgraft", instance="a"}'
        values: "3x80"
      - series: 'pgraft_leader_changes_total{job="pgraft", instance="a"}'
        values: "7x80"
      - series: 'pgraft_fsync_duration_seconds_bucket{job="pgraft", instance="a", le="0.001"}'
        values: "0+10x80"
      - series: 'pgraft_fsync_duration_seconds_bucket{job="pgraft", instance="a", le="+Inf"}'
        values: "0+10x80"
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 15m
        exp_samples:
          - labels: "{}"
            value: 0

  - name: a leader is lost, and for a moment two scrapes disagree
    interval: 15s
    input_series:
      - series: 'pgraft_is_leader{job="pgraft", instance="a"}'
        values: "1x4 0x20"
      - series: 'pgraft_is_leader{job="pgraft", instance="b"}'
        values: "0x3 1x1 0x20"
      - series: 'pgraft_is_primary{job="pgraft", instance="a"}'
        values: "1x4 0x20"
    alert_rule_test:
      - eval_time: 75s
        alertname: PgraftTwoLeaders
        exp_alerts: []
      - eval_time: 3m
        alertname: PgraftNoLeader
        exp_alerts:
          - exp_labels: {job: pgraft, severity: critical}
            exp_annotations:
              summary: pgraft has no leader
              description: No node holds the lease, so that nothing can be committed.
      - eval_time: 4m
        alertname: PgraftNoPrimary
        exp_alerts:
          - exp_labels: {job: pgraft, severity: critical}
            exp_annotations:
              summary: no server of pgraft is a primary
              description: No standby could be promoted; the log of the leader says what each lacks.

  - name: one of three is down and the disk of another is slow
    interval: 15s
    input_series:
      - series: 'pgraft_is_leader{job="pgraft", instance="a"}'
        values: "1x80"
      - series: 'pgraft_voters{job="pgraft", instance="a"}'
        values: "3x80"
      - series: 'pgraft_voters_reachable{job="pgraft", instance="a"}'
        values: "2x80"
      - series: 'pgraft_voters{job="pgraft", instance="b"}'
        values: "3x80"
      - series: 'pgraft_voters_reachable{job="pgraft", instance="b"}'
        values: "2x80"
      - series: 'pgraft_peer_reachable{job="pgraft", instance="a", peer="3"}'
        values: "0x80"
      - series: 'pgraft_fsync_duration_seconds_bucket{job="pgraft", instance="b", le="0.1"}'
        values: "0+1x80"
      - series: 'pgraft_fsync_duration_seconds_bucket{job="pgraft", instance="b", le="0.25"}'
        values: "0+10x80"
      - series: 'pgraft_fsync_duration_seconds_bucket{job="pgraft", instance="b", le="+Inf"}'
        values: "0+10x80"
      - series: 'pgraft_commits_on_one_server{job="pgraft", instance="a"}'
        values: "1x80"
      - series: 'pgraft_commits_on_one_server{job="pgraft", instance="b"}'
        values: "1x80"
    alert_rule_test:
      - eval_time: 2m
        alertname: PgraftCommitsOnOneServer
        exp_alerts:
          - exp_labels: {job: pgraft, instance: a, severity: critical}
            exp_annotations:
              summary: the commits of pgraft are on one server only
              description: No standby confirms them, so none takes over automatically if the primary is lost.
      - eval_time: 4m
        alertname: PgraftNoSpare
        exp_alerts: []
      - eval_time: 6m
        alertname: PgraftNoSpare
        exp_alerts:
          - exp_labels: {job: pgraft, instance: a, severity: warning}
            exp_annotations:
              summary: pgraft cannot lose another node
              description: Just enough voters are in contact with the leader for a majority.
      - eval_time: 3m
        alertname: PgraftPeerUnreachable
        exp_alerts:
          - exp_labels: {job: pgraft, instance: a, peer: "3", severity: warning}
            exp_annotations:
              summary: a does not reach node 3
              description: That node is down, or the network between the two is.
      - eval_time: 10m
        alertname: PgraftSlowDisk
        exp_alerts:
          - exp_labels: {job: pgraft, instance: b, severity: warning}
            exp_annotations:
              summary: one fsync in a hundred on b takes 248.3ms
              description: The disk of raft_data_dir is slow or busy; elections become likely.

  - name: a primary that has lost its lease
    interval: 15s
    input_series:
      - series: 'pgraft_up{job="pgraft", instance="a"}'
        values: "1x20"
      - series: 'pgraft_has_quorum{job="pgraft", instance="a"}'
        values: "0x20"
      - series: 'pgraft_is_primary{job="pgraft", instance="a"}'
        values: "1x20"
      - series: 'pgraft_fenced{job="pgraft", instance="a"}'
        values: "0x3 1x20"
    alert_rule_test:
      - eval_time: 90s
        alertname: PgraftPrimaryFenced
        exp_alerts: []
      - eval_time: 3m
        alertname: PgraftPrimaryFenced
        exp_alerts:
          - exp_labels: {job: pgraft, instance: a, severity: critical}
            exp_annotations:
              summary: the primary on a commits nothing
              description: It does not hold the lease, or another node is the primary by the log.
      - eval_time: 3m
        alertname: PgraftNodeCutOff
        exp_alerts:
          - exp_labels: {job: pgraft, instance: a, severity: warning}
            exp_annotations:
              summary: a has no contact with a quorum
              description: The network, or most of the other nodes, are down as seen from this node.

  - name: a certificate expires in 14 days and 5 minutes
    interval: 1m
    input_series:
      - series: 'pgraft_certificate_expiry_timestamp_seconds{job="pgraft", instance="a"}'
        values: "1209900x10"
    alert_rule_test:
      - eval_time: 4m
        alertname: PgraftCertificateExpires
        exp_alerts: []
      - eval_time: 6m
        alertname: PgraftCertificateExpires
        exp_alerts:
          - exp_labels: {job: pgraft, instance: a, severity: warning}
            exp_annotations:
              summary: the certificate of a expires in 13d 23h 59m 0s
              description: Other nodes refuse this one then. Replace the file ssl_cert_file and reload.
