- name: Set the configuration
  vars:
    inventory: "{{ groups[pgraft_group] | map('extract', hostvars) }}"
    is_declared: >-
      {{ (pgraft_settings or pgraft_hba or pgraft_ident
          or inventory | map(attribute='pgraft_node_settings', default={}) | select | list
          or inventory | map(attribute='pgraft_roles', default={}) | select | list) is truthy }}
  block:
    # `pgraftctl init` sets this mode on a server that had synchronous standbys.
    - name: Refuse to weaken commits by an omission
      ansible.builtin.fail:
        msg: >-
          The cluster has synchronous_mode = quorum, which the inventory would remove. Add the
          synchronous settings of `pgraftctl config show` to pgraft_settings, or name another mode.
      when:
        - is_declared and 'synchronous_mode' not in pgraft_settings
        - pgraft_status.synchronous_mode and not pgraft_status.is_auto

    - name: Apply the settings, rules and roles of the inventory
      pgraft.cluster.pgraftctl:
        command: [config, apply, "-"]
        stdin: "{{ lookup('template', 'cluster.conf.j2') }}"
      register: pgraft_applied
      when: is_declared

    - name: Turn on the WAL archive, and keep all other settings
      pgraft.cluster.pgraftctl:
        command: >-
          {{ ['config', 'set'] + pgraft_archive_settings.items() | map('join', '=') | list }}
      register: pgraft_archived
      when: pgraft_has_backups and not is_declared

# The command fails while a member is down, so it then runs only if a restart may be needed.
- name: Restart the servers whose settings need it
  pgraft.cluster.pgraftctl:
    command: [restart, --pending]
  when:
    - pgraft_restart | bool
    - pgraft_applied is changed or pgraft_archived is changed or pgraft_is_restart_pending
      or pgraft_absent | length == 0
