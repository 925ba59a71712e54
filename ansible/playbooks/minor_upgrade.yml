- name: Upgrade pgraft and the minor version of PostgreSQL
  hosts: "{{ pgraft_group | default('pgraft') }}"
  become: true
  gather_facts: false
  tasks:
    - name: Upgrade the cluster
      ansible.builtin.import_role:
        name: pgraft.cluster.pgraft
        tasks_from: minor_upgrade
