# Sets pgraft_status to the state of the cluster, and pgraft_contact to the host that runs the
# commands for the whole cluster. That is the primary, if it is in this run.

- name: Read the state of the cluster
  pgraft.cluster.pgraftctl:
    command: [status]
  register: pgraft_report
  # One answer is enough.
  failed_when: false
  when: pgraft_is_server and pgraft_host.is_configured

- name: Collect the answers
  ansible.builtin.set_fact:
    pgraft_answers: >-
      {{ ansible_play_batch | map('extract', hostvars, 'pgraft_report')
         | selectattr('answer.members', 'defined') | map(attribute='answer')
         | selectattr('lineage') | sort(attribute='has_quorum', reverse=true) }}

- name: Fail unless the servers describe one cluster
  ansible.builtin.fail:
    msg: >-
      {{ 'The servers belong to different clusters.' if pgraft_answers else 'No member answers.' }}
      Run `pgraftctl status` on each server.
  when: pgraft_answers | map(attribute='lineage') | unique | list | length != 1

- name: Choose the host for commands
  ansible.builtin.set_fact:
    pgraft_status: "{{ pgraft_answers[0] }}"
    pgraft_contact: "{{ (primary + running + members)[0].host }}"
  vars:
    states: [running, streaming, in archive recovery]
    up: "{{ pgraft_answers[0].members | selectattr('state', 'in', states) }}"
    leader: "{{ up | selectattr('role', 'eq', 'leader') | map(attribute='name') | list }}"
    members: "{{ pgraft_servers | selectattr('is_configured') | list }}"
    running: "{{ members | selectattr('name', 'in', up | map(attribute='name') | list) | list }}"
    primary: "{{ members | selectattr('name', 'in', leader) | list }}"
