- name: Install the key of the repository
  ansible.builtin.copy:
    src: "{{ pgraft_repository_key }}"
    dest: /etc/{{ 'apt/keyrings' if pgraft_node.family == 'deb' else 'pki/rpm-gpg' }}/pgraft.asc
    mode: "644"
  when: pgraft_repository_key | length > 0

# The URL may contain a password.
- name: Add the repository to apt
  ansible.builtin.copy:
    content: |
      deb [{{ trust }}] {{ pgraft_repository }}/deb ./
    dest: /etc/apt/sources.list.d/pgraft.list
    mode: "644"
  vars:
    trust: >-
      {{ 'signed-by=/etc/apt/keyrings/pgraft.asc' if pgraft_repository_key else 'trusted=yes' }}
  no_log: true
  when: pgraft_node.family == 'deb'

- name: Add the repository to dnf
  ansible.builtin.yum_repository:
    name: pgraft
    description: pgraft
    baseurl: "{{ pgraft_repository }}/rpm"
    gpgcheck: "{{ pgraft_repository_key | length > 0 }}"
    gpgkey: "{{ 'file:///etc/pki/rpm-gpg/pgraft.asc' if pgraft_repository_key else omit }}"
  no_log: true
  when: pgraft_node.family == 'rpm'
