- name: Examine the hosts
  ansible.builtin.import_tasks: survey.yml

- name: Install what is missing
  ansible.builtin.import_tasks: software.yml

# A host that fails up to here is left out, as an unreachable one is. Later steps depend on each
# other across hosts.
- name: Set up the cluster
  any_errors_fatal: true
  block:
    - name: Found the cluster
      ansible.builtin.include_tasks: found.yml
      when: pgraft_servers | selectattr('is_configured') | list | length == 0

    # In check mode, the cluster may not exist.
    - name: Add and configure the nodes
      ansible.builtin.include_tasks: cluster.yml
      when: pgraft_servers | selectattr('is_configured') | list | length > 0
