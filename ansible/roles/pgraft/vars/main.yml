pgraft_systems:
  deb:
    server: postgresql-{version}
    extension: postgresql-{version}-pgraft-ha
    daemon: pgraft
    list_available: apt-cache pkgnames postgresql-
    pgbouncer_user: postgres
  rpm:
    server: postgresql{version}-server
    extension: pgraft-ha_{version}
    daemon: pgraft-ha
    list_available: dnf --quiet repoquery --queryformat '%{name}\n' postgresql* pgraft*
    pgbouncer_user: pgbouncer
pgraft_system: "{{ pgraft_systems[pgraft_node.family] }}"

# The packages of pgraft and PostgreSQL for each kind of host.
pgraft_own_packages:
  server:
    - "{{ pgraft_system.server }}"
    - "{{ pgraft_system.extension }}"
    - "{{ pgraft_system.daemon }}"
  witness: [pgraft-witness]
  proxy: ["{{ pgraft_system.daemon }}"]

pgraft_is_server: "{{ pgraft_kind == 'server' }}"
pgraft_has_backups: "{{ pgraft_is_server and pgraft_pgbackrest | length > 0 }}"
# The hosts of the cluster that are unreachable, have failed, or are excluded by --limit.
pgraft_absent: "{{ groups[pgraft_group] | difference(ansible_play_batch) | sort }}"
# The other hosts, as `survey.yml` describes them.
pgraft_hosts: "{{ ansible_play_batch | map('extract', hostvars, 'pgraft_host') | list }}"
pgraft_servers: "{{ pgraft_hosts | selectattr('kind', 'eq', 'server') | list }}"
pgraft_node_names: >-
  {{ (pgraft_status.members + pgraft_status.witnesses) | map(attribute='name') | list }}
pgraft_is_restart_pending: "{{ pgraft_status.members | map(attribute='pending_restart') is any }}"

pgraft_node_options: >-
  {{ ['--name', pgraft_name] + (['--address', pgraft_address] if pgraft_address else []) }}
pgraft_init: "{{ ['init', '--network', pgraft_network] + pgraft_node_options }}"

pgraft_archive_settings:
  archive_mode: "on"
  archive_command: pgbackrest --stanza={{ pgraft_pgbackrest_stanza }} archive-push %p
  restore_command: pgbackrest --stanza={{ pgraft_pgbackrest_stanza }} archive-get %f "%p"
pgraft_psql: /usr/bin/psql --no-psqlrc --quiet --port={{ pgraft_pgbackrest['pg1-port'] | d(5432) }}
pgraft_run_pgbackrest: >-
  runuser -u postgres -- pgbackrest --stanza={{ pgraft_pgbackrest_stanza | quote }}
pgraft_pgbackrest_base:
  repo1-retention-full: 2
  start-fast: true
pgraft_pgbouncer_base:
  listen_addr: "*"
  auth_type: scram-sha-256
  pool_mode: transaction
