# pgraftctl edits pgbouncer.ini, too, so the role changes only single lines.
- name: Set PgBouncer's options
  ansible.builtin.lineinfile:
    path: /etc/pgbouncer/pgbouncer.ini
    regexp: ^\s*{{ item }}\s*=
    insertafter: ^\[pgbouncer\]
    line: "{{ item }} = {{ options[item] | int if options[item] is boolean else options[item] }}"
  vars:
    options: "{{ pgraft_pgbouncer_base | combine(pgraft_pgbouncer_settings) }}"
  loop: "{{ options | list }}"
  register: pgraft_options
  # The lines around a change may have the password of a database.
  diff: false

- name: Write PgBouncer's users
  ansible.builtin.template:
    src: userlist.txt.j2
    dest: /etc/pgbouncer/userlist.txt
    owner: "{{ pgraft_system.pgbouncer_user }}"
    mode: "600"
  register: pgraft_users
  no_log: true
  diff: false
  when: pgraft_pgbouncer_users | length > 0

# A restart disconnects the clients, and only the options for sockets need it.
- name: Start PgBouncer with these files
  ansible.builtin.systemd_service:
    name: pgbouncer
    enabled: true
    state: >-
      {{ 'restarted' if edited | select('match', 'listen_|unix_socket_|so_reuseport') | list
         else 'reloaded' if edited or pgraft_users is changed else 'started' }}
  vars:
    edited: "{{ pgraft_options.results | select('changed') | map(attribute='item') | list }}"

# The status has the Raft address also of a member that is down.
- name: Let PgBouncer follow the primary
  pgraft.cluster.pgraftctl:
    command: >-
      {{ ['follow', 'pgbouncer', '--set-up', pgraft_pgbouncer_databases | join(',')]
         + pgraft_status.members | map(attribute='raft_address') | select | sort
           | map('regex_replace', '^(.*):[0-9]+$', '--url=http://\1:8008') | list }}
