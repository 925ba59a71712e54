# Alerts on what pgraft itself serves, for Prometheus: name this file in rule_files of prometheus.yml.
# One scrape job a cluster: alerts about the cluster as a whole are counted "by (job)".
# docs/monitoring.md says what to do about each.
groups:
  - name: pgraft
    rules:
      - alert: PgraftNodeDown
        expr: up{job=~"pgraft.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} serves no metrics"
          description: The server, or its pgraft worker, is down, or metrics_enabled is off there.

      - alert: PgraftConsensusDown
        expr: pgraft_up == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "consensus does not run on {{ $labels.instance }}"
          description: It was stopped, or cannot run; last_error of pgraft_status() has the reason.

      - alert: PgraftNoLeader
        expr: sum by (job) (pgraft_is_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader"
          description: No node holds the lease, so that nothing can be committed.

      - alert: PgraftTwoLeaders
        expr: sum by (job) (pgraft_is_leader) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} leaders"
          description: Two clusters in one scrape job, or a clock that runs wrong. Scrapes of different moments show two for less than this.

      - alert: PgraftNoPrimary
        expr: sum by (job) (pgraft_is_primary) == 0 unless on (job) pgraft_site_standby == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "no server of {{ $labels.job }} is a primary"
          description: No standby could be promoted; the log of the leader says what each lacks.

      - alert: PgraftPrimaryFenced
        expr: pgraft_is_primary == 1 and pgraft_fenced == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the primary on {{ $labels.instance }} commits nothing"
          description: It does not hold the lease, or another node is the primary by the log.

      - alert: PgraftNodeCutOff
        expr: pgraft_up == 1 and pgraft_has_quorum == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no contact with a quorum"
          description: The network, or most of the other nodes, are down as seen from this node.

      - alert: PgraftPeerUnreachable
        expr: pgraft_peer_reachable == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not reach node {{ $labels.peer }}"
          description: That node is down, or the network between the two is.

      - alert: PgraftNoSpare
        expr: pgraft_is_leader == 1 and pgraft_voters > 2 and pgraft_voters_reachable <= floor(pgraft_voters / 2) + 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} cannot lose another node"
          description: Just enough voters are in contact with the leader for a majority.

      - alert: PgraftCommitsOnOneServer
        expr: pgraft_commits_on_one_server == 1 and pgraft_is_leader == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the commits of {{ $labels.job }} are on one server only"
          description: No standby confirms them, so none takes over automatically if the primary is lost.

      - alert: PgraftLeaderChangesOften
        expr: increase(pgraft_leader_changes_total[15m]) > 5
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value }} leaders in 15 minutes"
          description: Machines that stand still, a network that loses packets, or timeouts that are too short.

      - alert: PgraftStandbyBehind
        expr: pgraft_peer_wal_lag_bytes > 256 * 1024 * 1024
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.peer }} lacks {{ $value | humanize1024 }}B of WAL"
          description: A failover now would lose that much on this node, and the primary keeps it on its disk.

      - alert: PgraftApplyBehind
        expr: pgraft_commit_index - pgraft_applied_index > 1000
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind in applying the log"
          description: The node has no processor time, or its disk is slow.

      - alert: PgraftSlowDisk
        expr: histogram_quantile(0.99, rate(pgraft_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "one fsync in a hundred on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: The disk of raft_data_dir is slow or busy; elections become likely.

      - alert: PgraftSlowFailover
        expr: pgraft_failover_estimate_seconds > 10
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "a failover from {{ $labels.instance }} would take {{ $value | humanizeDuration }}"
          description: The standbys have much WAL to replay. max_replay_lag limits that.

      - alert: PgraftSlowCommits
        expr: histogram_quantile(0.99, rate(pgraft_commit_duration_seconds_bucket[5m])) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "one entry in a hundred takes {{ $value | humanizeDuration }} to be committed"
          description: The leader's disk, those of its followers, or the network between them.

      - alert: PgraftStrangersCall
        expr: increase(pgraft_handshakes_refused_total[15m]) > 0
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} refused {{ $value }} callers in 15 minutes"
          description: A node of another cluster, a removed or wiped node, or a scanner; the log names the address.

      - alert: PgraftCertificateExpires
        expr: pgraft_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Other nodes refuse this one then. Replace the file ssl_cert_file and reload.
