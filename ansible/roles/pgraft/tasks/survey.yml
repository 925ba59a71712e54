- name: Check the variables
  ansible.builtin.assert:
    that:
      - pgraft_kind in ['server', 'witness', 'proxy']
      - inventory_hostname in groups[pgraft_group] | default([])
      - ansible_play_batch == ansible_play_hosts
      - pgraft_backup_schedule | difference(['full', 'diff', 'incr']) | length == 0
      - pgraft_repository is not match('http:') or pgraft_repository_key | length > 0
    quiet: true

- name: Examine the host
  pgraft.cluster.node_info:
  register: pgraft_node

- name: Describe the host to the others
  ansible.builtin.set_fact:
    pgraft_host:
      host: "{{ inventory_hostname }}"
      name: "{{ pgraft_name }}"
      kind: "{{ pgraft_kind }}"
      version: "{{ pgraft_node.version }}"
      is_configured: "{{ pgraft_node.is_configured }}"
      is_standby: "{{ pgraft_node.is_standby }}"
      is_outdated: "{{ pgraft_node.is_outdated }}"
