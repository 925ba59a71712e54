# The group of the inventory that has all hosts of the cluster. Give it to the playbooks by -e.
pgraft_group: pgraft

# The next five variables describe one host. Set them in the inventory, because the role also needs
# those of hosts that it cannot reach.

# server, witness, or proxy for a host that runs only PgBouncer.
pgraft_kind: server
# The name of the node.
pgraft_name: "{{ inventory_hostname }}"
# The address at which the other nodes reach this one. By default, pgraftctl finds it.
pgraft_address: ""
# Exceptions from pgraft_settings, such as {shared_buffers: 1GB}.
pgraft_node_settings: {}
# The options of `pgraftctl node`, such as {failover_priority: 0, apply_delay: 1h}.
pgraft_roles: {}

# The name of a new cluster.
pgraft_cluster: pgraft
# The network of all servers, for pg_hba.conf.
pgraft_network: samenet
# The major version of a new cluster, and the target of major_upgrade. The default is the version
# that the servers have, or else the newest for which both PostgreSQL and pgraft are available.
pgraft_postgresql_version: 0

# A directory with package files on the controller. Packages that it lacks come from apt or dnf.
pgraft_packages: >-
  {{ '' if pgraft_repository else lookup('env', 'PWD') ~ '/target/' ~ pgraft_node.family }}
# The URL at which the hosts find the directory of `make repository`.
pgraft_repository: ""
# The public key of that repository, as a file on the controller. URLs with http need it.
pgraft_repository_key: ""
# Further packages for the servers, such as postgresql-{version}-cron.
pgraft_extra_packages: []

# Settings of PostgreSQL and pgraft, such as {work_mem: 64MB}.
#
# If the inventory has any settings, rules or roles, it replaces all that `pgraftctl config set` and
# `pgraftctl node` have set. Otherwise, the role leaves those alone.
pgraft_settings: {}
# The lines of pg_hba.conf. They follow the lines for pgraft and for the local user postgres.
pgraft_hba: []
# The lines of pg_ident.conf.
pgraft_ident: []
# Whether to restart the servers if a changed setting needs that. This may move the primary.
pgraft_restart: true

# The databases that PgBouncer offers on this host. Without any, the role leaves PgBouncer alone.
pgraft_pgbouncer_databases: []
# The passwords or SCRAM secrets of its users, by their names. They replace userlist.txt.
pgraft_pgbouncer_users: {}
# Options for the section [pgbouncer], in addition to pgraft_pgbouncer_base in vars/main.yml.
pgraft_pgbouncer_settings: {}

# Options of pgBackRest, such as {repo1-path: /mnt/backup}. Any option turns on the WAL archive and
# the backups. All servers must reach the same repository. Set pg1-port if it is not 5432.
# Removing all options ends the backups. If the inventory has no settings, the archive goes on until
# you run `pgraftctl config unset archive_mode archive_command restore_command`.
pgraft_pgbackrest: {}
pgraft_pgbackrest_stanza: main
# The times of each type of backup (full, diff, incr), as systemd's OnCalendar takes them.
pgraft_backup_schedule:
  full: Sun 01:00
  diff: Mon..Sat 01:00

# How long to wait until the cluster is healthy.
pgraft_wait: 5m
# Whether major_upgrade ends with `pgraftctl upgrade finish`, after which there is no way back.
pgraft_upgrade_finish: false
