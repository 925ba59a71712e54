# Installs the newest versions of the packages in pgraft_install. Files on the controller have
# precedence over repositories.

- name: Show the packages to install
  ansible.builtin.debug:
    msg: would install the newest versions of {{ pgraft_install | join(', ') }}
  changed_when: true
  when: ansible_check_mode

- name: Install packages
  when: not ansible_check_mode
  block:
    - name: Create a directory for package files
      ansible.builtin.tempfile:
        state: directory
      changed_when: false
      register: pgraft_upload

    # The file of postgresql-18-pgraft-ha has no -ha in its name.
    - name: Find the package files
      ansible.builtin.set_fact:
        pgraft_files: >-
          {%- set files = {} -%}
          {%- for name in pgraft_install if pgraft_packages is directory -%}
          {%-   set pattern = name ~ '-[0-9]*.rpm' if pgraft_node.family == 'rpm'
                  else name | regex_replace('-ha$', '') ~ '_*.deb' -%}
          {%-   for file in query('fileglob', pgraft_packages ~ '/' ~ pattern) | sort -%}
          {%-     set _ = files.update({name: file}) -%}
          {%-   endfor -%}
          {%- endfor -%}
          {{ files }}

    - name: Copy the package files
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: "{{ pgraft_upload.path }}/"
        mode: "644"
      loop: "{{ pgraft_files.values() | list }}"
      changed_when: false
      diff: false

    - name: List the names and the files
      ansible.builtin.set_fact:
        pgraft_sources: >-
          {{ pgraft_install | reject('in', pgraft_files) | list
             + pgraft_files.values() | map('basename')
               | map('regex_replace', '^', pgraft_upload.path ~ '/') | list }}

    # The module apt cannot install names and files that depend on each other.
    - name: Update apt's lists # noqa: command-instead-of-module
      ansible.builtin.command: apt-get update
      changed_when: false
      when: pgraft_node.family == 'deb'

    - name: Install the packages with apt
      ansible.builtin.command:
        argv: "{{ apt + pgraft_sources }}"
      vars:
        apt:
          - apt-get
          - install
          - --yes
          - --option=DPkg::Lock::Timeout=300
          - --option=DPkg::Options::=--force-confold
      environment:
        DEBIAN_FRONTEND: noninteractive
        LC_ALL: C.UTF-8
        # Otherwise, needrestart restarts services on all servers at once.
        NEEDRESTART_SUSPEND: "1"
      register: pgraft_apt
      changed_when: "'Setting up' in pgraft_apt.stdout"
      when: pgraft_node.family == 'deb'

    # dnf checks the signatures of packages from repositories, but by default not those of files.
    - name: Install the packages with dnf
      ansible.builtin.command:
        argv: "{{ ['dnf', 'install', '--assumeyes', '--best', '--refresh'] + pgraft_sources }}"
      environment:
        LC_ALL: C.UTF-8
      register: pgraft_dnf
      changed_when: "'Nothing to do' not in pgraft_dnf.stdout"
      when: pgraft_node.family == 'rpm'

  always:
    - name: Remove the package files
      ansible.builtin.file:
        path: "{{ pgraft_upload.path }}"
        state: absent
      changed_when: false
      diff: false
      when: pgraft_upload.path is defined
