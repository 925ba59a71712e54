# On a finished member, `init` would start what an administrator has stopped. A dry run only warns
# of options that differ.
- name: Check each configured server, and finish an interrupted installation
  pgraft.cluster.pgraftctl:
    command: "{{ pgraft_init }}"
  check_mode: "{{ ansible_check_mode or pgraft_node.has_joined }}"
  when: pgraft_is_server and pgraft_node.is_configured

- name: Find the primary
  ansible.builtin.import_tasks: status.yml

- name: Refuse a configured host that is not a member
  ansible.builtin.fail:
    msg: >-
      The cluster has the nodes {{ pgraft_node_names | join(', ') }}, but not {{ pgraft_name }}. If
      this host has another name there, set pgraft_name. If its node was removed, remove the host
      from the inventory.
  when: pgraft_is_server and pgraft_node.is_configured and pgraft_name not in pgraft_node_names

- name: Add the servers
  ansible.builtin.include_tasks: join.yml
  when: pgraft_is_server and not pgraft_host.is_configured

- name: Add the witnesses
  ansible.builtin.include_tasks: join.yml
  when: pgraft_kind == 'witness' and not pgraft_host.is_configured

- name: Keep the witness running
  ansible.builtin.systemd_service:
    name: pgraft-witness@7400
    state: started
    enabled: true
  when: pgraft_kind == 'witness' and pgraft_node.is_configured

# The archive must exist before the settings name it.
- name: Set up pgBackRest
  ansible.builtin.include_tasks: pgbackrest.yml
  when: pgraft_has_backups and pgraft_host.is_configured and pgraft_host.has_packages

- name: Configure the cluster
  ansible.builtin.include_tasks: settings.yml
  when: inventory_hostname == pgraft_contact

- name: Find the new members, and the primary after a restart
  ansible.builtin.import_tasks: status.yml

- name: Set up PgBouncer
  ansible.builtin.include_tasks: pgbouncer.yml
  when: pgraft_pgbouncer_databases | length > 0 and pgraft_host.has_packages

- name: Schedule the backups
  ansible.builtin.include_tasks: schedule.yml
  when: pgraft_is_server and pgraft_host.is_configured

- name: Check the result
  when:
    - inventory_hostname == pgraft_contact and not ansible_check_mode
    - pgraft_restart | bool or not pgraft_is_restart_pending
  block:
    - name: Make the first backup
      ansible.builtin.include_tasks: first_backup.yml
      when: pgraft_has_backups

    # An absent host may be down, which Ansible reports by itself.
    - name: Wait until the cluster is healthy
      pgraft.cluster.pgraftctl:
        command: [wait, --for, "{{ pgraft_wait }}"]
      when: pgraft_absent | length == 0
