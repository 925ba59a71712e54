# Chooses the first primary. A second cluster beside an existing one would accept writes, too, so
# every host must show that it is not a member. pgraftctl cannot check that, because it sees only
# one host.

- name: Refuse to found a second cluster
  ansible.builtin.fail:
    msg: >-
      No server in this run is a member of a cluster, but {{ doubtful | join(', ') }} may be. A new
      cluster needs all hosts of the group, and none may be configured. To add a host with --limit,
      also name a member.
  vars:
    witnesses: "{{ pgraft_hosts | selectattr('is_configured') | map(attribute='host') | list }}"
    doubtful: "{{ pgraft_absent + witnesses }}"
  when: doubtful | length > 0

- name: Show that a cluster would be founded
  ansible.builtin.debug:
    msg: would found a cluster, and add and configure all hosts
  changed_when: true
  when: pgraft_servers | rejectattr('has_packages') | list | length > 0

- name: Choose the founder, and found the cluster
  when: pgraft_servers | rejectattr('has_packages') | list | length == 0
  block:
    # Any refusal ends the run, because that server may be the one with the data.
    - name: Ask each server whether it has data
      pgraft.cluster.pgraftctl:
        command: "{{ pgraft_init + ['--cluster', pgraft_cluster] }}"
      check_mode: true
      changed_when: false
      register: pgraft_plan
      when: pgraft_is_server and not pgraft_node.is_standby

    - name: List the servers with data
      ansible.builtin.set_fact:
        pgraft_with_data: >-
          {{ candidates | zip(answers | map(attribute='has_data'))
             | selectattr(1) | map('first') | list }}
      vars:
        candidates: "{{ pgraft_servers | rejectattr('is_standby') | map(attribute='host') | list }}"
        answers: "{{ candidates | map('extract', hostvars, ['pgraft_plan', 'answer']) | list }}"

    - name: Refuse to choose between servers with data
      ansible.builtin.fail:
        msg: >-
          Several servers have data: {{ pgraft_with_data | join(', ') }}. Only one can keep it. Give
          the others an empty database, or remove them from the inventory.
      when: pgraft_with_data | length > 1

    - name: Refuse to found a cluster without its primary
      ansible.builtin.fail:
        msg: >-
          The inventory has no server, or has standbys but no primary with data. Add the primary, or
          run `pgraftctl init` there.
      when:
        - pgraft_with_data | length == 0
        - pgraft_servers | length == 0 or pgraft_servers | selectattr('is_standby') | list != []

    - name: Found the cluster
      when: inventory_hostname == pgraft_with_data[0] | default(pgraft_servers[0].host)
      block:
        - name: Create the cluster
          pgraft.cluster.pgraftctl:
            command: "{{ pgraft_init + ['--cluster', pgraft_cluster] }}"

        - name: Note the new member
          ansible.builtin.set_fact:
            pgraft_host: "{{ pgraft_host | combine({'is_configured': not ansible_check_mode}) }}"
