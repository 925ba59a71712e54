# Installs missing packages, and upgrades none.

- name: Add the repository
  ansible.builtin.include_tasks: repository.yml
  when: pgraft_repository | length > 0

- name: Choose the version of PostgreSQL
  ansible.builtin.set_fact:
    pgraft_version: "{{ of_members | int or pgraft_postgresql_version | int or of_servers | int }}"
  vars:
    members: "{{ pgraft_servers | selectattr('is_configured') | list }}"
    of_members: "{{ members | map(attribute='version') | map('int') | max | default(0) }}"
    of_servers: "{{ pgraft_servers | map(attribute='version') | map('int') | max | default(0) }}"

- name: Choose the newest version that is available
  ansible.builtin.include_tasks: newest_version.yml
  when: pgraft_is_server and pgraft_version | int == 0

- name: Refuse a new server with another version
  ansible.builtin.fail:
    msg: >-
      This host has PostgreSQL {{ pgraft_node.version }}, but the cluster needs
      {{ pgraft_version }}. Remove it, or install and start that version instead.
  when:
    - pgraft_is_server and not pgraft_node.is_configured
    - pgraft_node.version not in [0, pgraft_version | int]

- name: Find the missing packages
  ansible.builtin.set_fact:
    pgraft_missing: >-
      {{ wanted | map('replace', '{version}', pgraft_version | string)
         | reject('in', pgraft_node.packages) | list }}
  vars:
    wanted: >-
      {{ ([] if pgraft_node.is_configured else pgraft_own_packages[pgraft_kind])
         + (pgraft_extra_packages if pgraft_is_server else [])
         + (['pgbackrest'] if pgraft_has_backups else [])
         + (['curl'] if pgraft_has_backups and 'curl-minimal' not in pgraft_node.packages else [])
         + (['pgbouncer', pgraft_system.daemon] if pgraft_pgbouncer_databases else []) }}

- name: Install the missing packages
  ansible.builtin.include_tasks: packages.yml
  vars:
    pgraft_install: "{{ pgraft_missing }}"
  when: pgraft_missing | length > 0

# Debian's package does this by itself.
- name: Create an empty database on Red Hat
  when:
    - pgraft_node.family == 'rpm' and pgraft_is_server
    - not pgraft_node.data_directory and not ansible_check_mode
  block:
    - name: Run initdb
      ansible.builtin.command:
        cmd: /usr/pgsql-{{ pgraft_version }}/bin/postgresql-{{ pgraft_version }}-setup initdb
        creates: /var/lib/pgsql/{{ pgraft_version }}/data/PG_VERSION
      register: pgraft_initdb

    # A server that somebody has stopped may be a former primary, so it stays stopped.
    - name: Start the new server # noqa: no-handler
      ansible.builtin.systemd_service:
        name: postgresql-{{ pgraft_version }}
        state: started
      when: pgraft_initdb is changed

- name: Note whether the host has its packages
  ansible.builtin.set_fact:
    pgraft_host: "{{ pgraft_host | combine({'has_packages': has_packages}) }}"
  vars:
    has_packages: "{{ not (ansible_check_mode and pgraft_missing) }}"
