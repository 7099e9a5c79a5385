- name: Check the variables
  ansible.builtin.assert:
    that: flotilla_format in ['deb', 'rpm']
    fail_msg: Set flotilla_package to the path of a .deb or .rpm.
    quiet: true

# There is no output if this node is not installed, not running, or in no cluster.
# If flotilla_address has changed, the node still listens on the previous address.
- name: Read the health of the other nodes
  ansible.builtin.shell: |
    {{ flotilla_status_command }} | grep . && exit
    previous=$(grep -m1 '^listen = ' {{ flotilla_applied_config }} | grep -o '[][0-9a-f.:]*:7400') || exit
    /usr/bin/flotilla --addr "$previous" cluster status -o json
  register: flotilla_before
  when: not ansible_check_mode
  changed_when: false
  failed_when: false
  retries: "{{ flotilla_health_retries }}"
  delay: 1
  until: >-
    (flotilla_before.stdout | default('{}', true) | from_json).nodes | default([])
    | rejectattr('name', 'eq', inventory_hostname)
    | rejectattr('health.state', 'in', flotilla_good_states) | list | length == 0

- name: Check that the other nodes are healthy
  vars:
    flotilla_sick: >-
      {{ (flotilla_before.stdout | default('{}', true) | from_json).nodes | default([])
      | rejectattr('name', 'eq', inventory_hostname)
      | rejectattr('health.state', 'in', flotilla_good_states) | map(attribute='name') | join(', ') }}
  ansible.builtin.assert:
    that: flotilla_sick | length == 0
    fail_msg: "This node was not touched, because these are not healthy: {{ flotilla_sick }}. Repair them first, with --limit."
    quiet: true

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ flotilla_package }}"
    dest: "{{ flotilla_package_copy }}"
    mode: "0644"

- name: Create /etc/flotilla
  ansible.builtin.file:
    path: /etc/flotilla
    state: directory
    mode: "0755"

# Another list of peers would hot-restart every node. A member learns them from the cluster.
- name: Read the [join] addresses that an earlier run has written
  ansible.builtin.command: sed -n '/^addresses = \[$/,/^]$/p' /etc/flotilla/node.toml
  register: flotilla_written_peers
  check_mode: false
  changed_when: false
  failed_when: false

# As the package would. Only this user may read node.toml, which can contain tokens.
- name: Create the user
  ansible.builtin.shell: |
    getent passwd flotilla >/dev/null && exit
    useradd --system --user-group --home-dir /var/lib/flotilla --shell /usr/sbin/nologin flotilla && echo created
  register: flotilla_user
  changed_when: flotilla_user.stdout == 'created'

# The file comes first, because the package starts the node.
- name: Write node.toml
  ansible.builtin.template:
    src: node.toml.j2
    dest: /etc/flotilla/node.toml
    group: flotilla
    mode: "0640"
    backup: true
  register: flotilla_config

- name: Run the node
  when: not ansible_check_mode
  block:
    - name: Install or upgrade
      ansible.builtin.import_tasks: install.yaml

    - name: Read the node's membership
      ansible.builtin.command: "{{ flotilla_status_command }}"
      register: flotilla_membership
      changed_when: false
      failed_when: false

    # E0502: the node belongs to no cluster.
    - name: Create or join the cluster
      ansible.builtin.include_tasks: join.yaml
      when: "'E0502' in flotilla_membership.stderr"

    - name: Keep the recovery keys
      ansible.builtin.import_tasks: recovery_keys.yaml

    - name: Wait until the cluster is healthy, and the node reports the installed version
      ansible.builtin.command: "{{ flotilla_status_command }}"
      register: flotilla_status
      changed_when: false
      retries: "{{ flotilla_health_retries }}"
      delay: 1
      until:
        - flotilla_status.rc == 0
        - (flotilla_status.stdout | from_json).health == 'healthy'
        - >-
          (flotilla_status.stdout | from_json).nodes
          | selectattr('name', 'eq', inventory_hostname)
          | selectattr('version', 'eq', flotilla_binary.stdout_lines[0].split()[1])
          | selectattr('health.state', 'in', flotilla_good_states) | list | length == 1
