- name: Upgrade the packages, and restart the servers
  any_errors_fatal: true
  block:
    - name: Check the cluster
      ansible.builtin.import_tasks: before_upgrade.yml

    # The running servers keep the old version.
    - name: Upgrade the packages
      ansible.builtin.include_tasks: packages.yml
      vars:
        pgraft_install: >-
          {{ (pgraft_own_packages[pgraft_kind]
              + ([pgraft_system.daemon] if pgraft_pgbouncer_databases else []))
             | map('replace', '{version}', pgraft_node.version | string) | unique | list }}

    - name: Find the servers that run replaced programs
      ansible.builtin.import_tasks: survey.yml

    - name: Restart the cluster
      when: inventory_hostname == pgraft_contact
      block:
        # The packages have restarted ramd and the witnesses.
        - name: Wait until the cluster is healthy
          pgraft.cluster.pgraftctl:
            command: [wait, --for, "{{ pgraft_wait }}"]

        - name: Restart all servers, the standbys first
          pgraft.cluster.pgraftctl:
            command: [restart, --all]
          when: pgraft_servers | selectattr('is_outdated') | list | length > 0

        - name: Wait until the cluster is healthy again
          pgraft.cluster.pgraftctl:
            command: [wait, --for, "{{ pgraft_wait }}"]

    - name: Find the new primary
      ansible.builtin.import_tasks: status.yml

    - name: Update the SQL functions of pgraft
      ansible.builtin.command: >-
        runuser -u postgres -- psql -Xq --set=VERBOSITY=verbose
        --port={{ (pgraft_status.members | selectattr('role', 'eq', 'leader') | first).port }}
        -c "SET client_min_messages = notice" -c "ALTER EXTENSION pgraft UPDATE"
      register: pgraft_update
      # PostgreSQL sends a notice if the extension has that version already.
      changed_when: "'ExecAlterExtensionStmt' not in pgraft_update.stderr"
      when: inventory_hostname == pgraft_contact
