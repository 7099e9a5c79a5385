# `cluster init`, or the first backup of an older cluster, has left the key on a node, with which it would be lost.
- name: Look for recovery keys on the node
  ansible.builtin.shell: find "${XDG_CONFIG_HOME:-$HOME/.config}/flotilla/recovery-keys" -type f 2>/dev/null || true
  register: flotilla_key_files
  changed_when: false

- name: Read the recovery keys
  ansible.builtin.slurp:
    src: "{{ item }}"
  loop: "{{ flotilla_key_files.stdout_lines }}"
  register: flotilla_keys
  no_log: true

- name: Copy them to the control machine
  when: flotilla_key_files.stdout_lines | length > 0
  delegate_to: localhost
  vars:
    ansible_become: false
  block:
    - name: Create {{ flotilla_recovery_keys }}
      ansible.builtin.file:
        path: "{{ flotilla_recovery_keys }}"
        state: directory
        mode: "0700"

    - name: Write the recovery keys; keep a copy apart from the backups
      ansible.builtin.copy:
        content: "{{ item.content | b64decode }}"
        dest: "{{ flotilla_recovery_keys }}/{{ item.source | basename }}"
        mode: "0600"
        force: false
      loop: "{{ flotilla_keys.results }}"
      no_log: true
