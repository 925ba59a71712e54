- name: Update apt's lists # noqa: command-instead-of-module (see packages.yml)
  ansible.builtin.command: apt-get update
  changed_when: false
  when: pgraft_node.family == 'deb'

- name: List the available packages
  ansible.builtin.command: "{{ pgraft_system.list_available }}"
  changed_when: false
  register: pgraft_available

# Check mode does not update the lists, so it cannot know the version.
- name: Choose the newest version that has both PostgreSQL and pgraft
  ansible.builtin.set_fact:
    pgraft_version: "{{ 'N' if ansible_check_mode else both | map('int') | max | default(0) }}"
  vars:
    files: >-
      {{ query('fileglob', pgraft_packages ~ '/*') if pgraft_packages is directory else [] }}
    names: "{{ (pgraft_available.stdout_lines + files | map('basename') | list) | join(' ') }}"
    of_pgraft: >-
      {{ names | regex_findall('postgresql-([0-9]+)-pgraft(?:-ha|_)')
         + names | regex_findall('pgraft-ha_([0-9]+)') }}
    both: >-
      {{ names | regex_findall('postgresql-?([0-9]+)(?:-server)?(?: |$)') | intersect(of_pgraft) }}

- name: Fail without packages
  ansible.builtin.fail:
    msg: >-
      No version of PostgreSQL is available together with pgraft. Run
      `make {{ pgraft_node.family }}` in the current directory, or set pgraft_packages or
      pgraft_repository. The host also needs a source of that version of PostgreSQL.
  when: pgraft_version | string == '0'
