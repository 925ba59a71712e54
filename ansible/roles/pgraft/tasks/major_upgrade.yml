- name: Install the new version, and upgrade the servers
  any_errors_fatal: true
  block:
    - name: Fail without a version
      ansible.builtin.fail:
        msg: Set pgraft_postgresql_version to the new major version, such as 18.
      when: pgraft_postgresql_version | int == 0

    - name: Check the cluster
      ansible.builtin.import_tasks: before_upgrade.yml

    - name: Find the missing packages
      ansible.builtin.set_fact:
        pgraft_missing: >-
          {{ (pgraft_own_packages.server + pgraft_extra_packages if pgraft_is_server else [])
             | map('replace', '{version}', pgraft_postgresql_version | string)
             | reject('in', pgraft_node.packages) | list }}

    # The new extension may need a newer ramd.
    - name: Install the new version
      ansible.builtin.include_tasks: packages.yml
      vars:
        pgraft_install: "{{ pgraft_missing + [pgraft_system.daemon] }}"
      when: pgraft_missing | length > 0

    # Check mode installs nothing, and can try the upgrade only if the servers have the packages.
    - name: Upgrade the cluster
      when:
        - inventory_hostname == pgraft_contact
        - not (ansible_check_mode and lacking)
      vars:
        lacking: "{{ ansible_play_batch | map('extract', hostvars, 'pgraft_missing') | flatten }}"
      block:
        - name: Upgrade all servers
          pgraft.cluster.pgraftctl:
            command: [upgrade, --to, "{{ pgraft_postgresql_version }}"]
          register: pgraft_upgrade

        - name: Make a backup of the new version
          ansible.builtin.include_tasks: first_backup.yml
          when: pgraft_has_backups and not ansible_check_mode

        - name: Give up the way back
          pgraft.cluster.pgraftctl:
            command: [upgrade, finish]
          when:
            - pgraft_upgrade_finish | bool
            - not (ansible_check_mode and pgraft_upgrade is changed)
