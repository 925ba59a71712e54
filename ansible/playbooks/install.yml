- name: Install a pgraft cluster
  hosts: "{{ pgraft_group | default('pgraft') }}"
  become: true
  gather_facts: false
  roles:
    - pgraft.cluster.pgraft
