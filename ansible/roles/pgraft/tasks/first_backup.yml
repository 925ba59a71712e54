- name: List the backups
  ansible.builtin.import_tasks: backups.yml

# A major upgrade adds an entry to `db`, and earlier backups cannot restore the new version.
- name: Make a full backup, unless this version has one
  ansible.builtin.shell: >-
    runuser -u postgres -- {{ pgraft_psql }} --command=CHECKPOINT &&
    {{ pgraft_run_pgbackrest }} --type=full backup
  changed_when: true
  vars:
    present: "{{ pgraft_backups.db | map(attribute='id') | max }}"
  when: pgraft_backups.backup | selectattr('database.id', 'eq', present | int) | list == []
