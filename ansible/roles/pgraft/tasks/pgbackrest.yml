- name: Find the data directory
  pgraft.cluster.node_info:
  register: pgraft_member

- name: Write pgbackrest.conf
  ansible.builtin.template:
    src: pgbackrest.conf.j2
    dest: /etc/pgbackrest.conf
    owner: postgres
    group: postgres
    mode: "600"
    # The former file may have the only copy of a key.
    backup: true
  # The options may have the keys of a repository.
  no_log: true
  diff: false

- name: Prepare the repository
  when: not ansible_check_mode
  block:
    - name: Look for the stanza
      ansible.builtin.import_tasks: backups.yml

    - name: Create the stanza
      ansible.builtin.command: "{{ pgraft_run_pgbackrest }} stanza-create"
      changed_when: true
      when: inventory_hostname == pgraft_contact and pgraft_backups.db | length == 0

    - name: Look for the new stanza
      ansible.builtin.include_tasks: backups.yml
      when: pgraft_backups.db | length == 0

    - name: Refuse a repository that the servers do not share
      ansible.builtin.fail:
        msg: >-
          pgBackRest on this host reports: {{ pgraft_backups.status.message }}. All servers need the
          same repository, such as a shared directory or S3. The first run must include the primary.
      when: pgraft_backups.db | length == 0
