- name: Show that the host would join
  ansible.builtin.debug:
    msg: would join the cluster "{{ pgraft_status.scope }}" as a {{ pgraft_kind }}
  changed_when: true
  when: ansible_check_mode

- name: Join the cluster
  when: not ansible_check_mode
  block:
    - name: Get a join code
      pgraft.cluster.pgraftctl:
        command: [init, --join-codes, "1"]
      delegate_to: "{{ pgraft_contact }}"
      # The command also repairs pgraft's role, which only one session at a time can do.
      throttle: 1
      register: pgraft_invitation
      changed_when: false
      # no_log would hide the reason, so the next task reports it.
      failed_when: false
      no_log: true

    - name: Fail without a join code
      ansible.builtin.fail:
        msg: "{{ pgraft_contact }} has not issued a join code: {{ pgraft_invitation.msg | d('') }}"
      when: pgraft_invitation.answer.join_codes | default([]) | length == 0

    - name: Join with the code
      pgraft.cluster.pgraftctl:
        program: "{{ 'pgraftctl' if pgraft_is_server else 'pgraft-witness' }}"
        command: >-
          {{ (pgraft_init if pgraft_is_server else ['init'] + pgraft_node_options)
             + ['--join', '-'] }}
        stdin: "{{ pgraft_invitation.answer[codes][0] }}"
      vars:
        codes: "{{ 'join_codes' if pgraft_is_server else 'witness_codes' }}"

    - name: Note the new member, and forget its code
      ansible.builtin.set_fact:
        pgraft_host: "{{ pgraft_host | combine({'is_configured': true}) }}"
        pgraft_invitation: {}
