# Each server has the timers, and the service does nothing on a standby.

- name: Find the present timers
  ansible.builtin.find:
    paths: /etc/systemd/system
    patterns: pgraft-backup@*.timer
  register: pgraft_timers

- name: Update the timers
  vars:
    schedule: "{{ pgraft_backup_schedule if pgraft_has_backups else {} }}"
    present: >-
      {{ pgraft_timers.files | map(attribute='path') | map('regex_search', '(?<=@)[a-z]+') }}
    unwanted: "{{ present | reject('in', schedule) | list }}"
  block:
    - name: Stop the timers that are not in the schedule
      ansible.builtin.systemd_service:
        name: pgraft-backup@{{ item }}.timer
        state: stopped
        enabled: false
      loop: "{{ unwanted }}"

    - name: Remove these timers
      ansible.builtin.file:
        path: /etc/systemd/system/pgraft-backup@{{ item }}.timer
        state: absent
      loop: "{{ unwanted }}"

    - name: Write the service
      ansible.builtin.template:
        src: pgraft-backup@.service.j2
        dest: /etc/systemd/system/pgraft-backup@.service
        mode: "644"
      register: pgraft_service
      when: pgraft_has_backups

    - name: Write the timers
      ansible.builtin.template:
        src: pgraft-backup@.timer.j2
        dest: /etc/systemd/system/pgraft-backup@{{ item }}.timer
        mode: "644"
      loop: "{{ schedule | list }}"
      register: pgraft_written

    # In check mode, a changed timer may not exist.
    - name: Start the timers
      ansible.builtin.systemd_service:
        name: pgraft-backup@{{ item.item }}.timer
        daemon_reload: "{{ item is changed or pgraft_service is changed }}"
        state: "{{ 'restarted' if item is changed else 'started' }}"
        enabled: true
      loop: "{{ pgraft_written.results }}"
      loop_control:
        label: "{{ item.item }}"
      when: not (ansible_check_mode and item is changed)
