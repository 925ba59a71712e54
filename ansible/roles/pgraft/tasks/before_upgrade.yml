- name: Examine the hosts
  ansible.builtin.import_tasks: survey.yml

- name: Refuse to upgrade a part of the cluster
  ansible.builtin.fail:
    msg: >-
      An upgrade needs all hosts, and each must have joined. These are absent or new:
      {{ lacking | join(', ') }}.
  vars:
    new: "{{ pgraft_hosts | rejectattr('kind', 'eq', 'proxy') | rejectattr('is_configured') }}"
    lacking: "{{ pgraft_absent + new | map(attribute='host') | list }}"
  when: lacking | length > 0

- name: Find the primary
  ansible.builtin.import_tasks: status.yml

- name: Add the repository
  ansible.builtin.include_tasks: repository.yml
  when: pgraft_repository | length > 0
