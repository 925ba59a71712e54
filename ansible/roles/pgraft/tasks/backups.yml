# Sets pgraft_backups to pgBackRest's description of the stanza.

- name: Read the repository
  ansible.builtin.command: "{{ pgraft_run_pgbackrest }} --output=json info"
  changed_when: false
  register: pgraft_info

- name: Note the backups
  ansible.builtin.set_fact:
    pgraft_backups: "{{ (pgraft_info.stdout | from_json)[0] }}"
