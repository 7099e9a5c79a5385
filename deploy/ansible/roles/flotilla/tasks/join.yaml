# In a delegated task, ansible_host is that of the other host.
- name: Remember the node's address
  ansible.builtin.set_fact:
    flotilla_join_address: "{{ flotilla_listen }}"

# A node that still has the package's settings listens on loopback, and says there that it is in no cluster.
- name: Look for a member among the other nodes
  ansible.builtin.shell: |
    [ -e /usr/bin/flotilla ] || [ -e /var/lib/flotilla ] || { echo 'not installed' && exit 1; }
    /usr/bin/flotilla --addr {{ (('[%s]' % address if ':' in address else address) ~ ':7400') | quote }} cluster status -o json ||
      { /usr/bin/flotilla --addr 127.0.0.1:7400 cluster status >/dev/null; exit 1; }
  vars:
    address: "{{ hostvars[item].flotilla_address | default(hostvars[item].ansible_host) }}"
  delegate_to: "{{ item }}"
  loop: "{{ flotilla_peers }}"
  register: flotilla_search
  changed_when: false
  failed_when: false

- name: Create or join
  vars:
    members: "{{ flotilla_search.results | selectattr('rc', 'eq', 0) | list }}"
    unknown: >-
      {{ flotilla_search.results | rejectattr('stdout', 'eq', 'not installed') | rejectattr('stderr', 'search', 'E0502')
      | map(attribute='item') | list }}
  block:
    # A stopped node may be a member, and a second cluster beside it would split the fleet.
    - name: Check that no other cluster can exist
      ansible.builtin.assert:
        that: members | length > 0 or unknown | length == 0
        fail_msg: No member responds, but {{ unknown | join(', ') }} may belong to a cluster. Start those nodes first.
        quiet: true

    - name: Create the cluster
      ansible.builtin.command: >-
        /usr/bin/flotilla --addr {{ flotilla_listen }} cluster init --name {{ flotilla_cluster_name | quote }}
        --join-window 0s
      changed_when: true
      when: members | length == 0

    # The node also retries its [join] addresses, so it may use the invitation first. E0501: it is already a member.
    - name: Join the cluster
      ansible.builtin.command: >-
        /usr/bin/flotilla --addr {{ flotilla_join_address }} cluster join -o json
        {{ status.nodes | selectattr('name', 'eq', status.answeredBy) | map(attribute='clusterAddress') | last }}
      vars:
        status: "{{ members[0].stdout | from_json }}"
      delegate_to: "{{ (members | first | default({'item': inventory_hostname})).item }}"
      register: flotilla_join
      changed_when: true
      failed_when: flotilla_join.rc != 0 and 'E0501' not in flotilla_join.stderr
      when: members | length > 0
