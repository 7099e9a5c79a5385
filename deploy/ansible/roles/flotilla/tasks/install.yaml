- name: Apply the package and node.toml
  block:
    # The package hot-restarts a running node. dpkg and rpm need no Python bindings, and install older versions too.
    - name: Install the package
      ansible.builtin.shell: |
        set -e
        package={{ flotilla_package_copy | quote }}
        {% if flotilla_format == 'deb' %}
        wanted="installed $(dpkg-deb --field "$package" Version)"
        [ "$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' flotilla)" != "$wanted" ] || exit 0
        dpkg --force-confold --install "$package"
        {% else %}
        wanted=$(rpm --query --package "$package")
        [ "$(rpm --query flotilla)" != "$wanted" ] || exit 0
        rpm --upgrade --oldpackage "$package"
        {% endif %}
        echo package changed
      register: flotilla_install
      changed_when: "'package changed' in flotilla_install.stdout_lines"

    - name: Start the service
      ansible.builtin.systemd:
        name: flotilla
        enabled: true
        state: started

    # Installing a package succeeds even if its hot restart fails, in this run or an earlier one.
    - name: Check that the service runs the installed binary
      ansible.builtin.shell: |
        /usr/bin/flotilla --version || exit
        for process in /proc/[0-9]*; do
          if [ "$process/exe" -ef /usr/bin/flotilla ] && grep -qs /flotilla.service "$process/cgroup"; then
            echo running
          fi
        done
      register: flotilla_binary
      changed_when: false

    # An interrupted play may have written node.toml without applying it.
    - name: Ask whether node.toml is in effect
      ansible.builtin.command: /usr/bin/flotilla --addr {{ flotilla_listen }} status -o json
      register: flotilla_problems
      changed_when: false
      failed_when: false
      when: flotilla_config is not changed

    # Unlike `systemctl reload`, the command prints why it failed.
    - name: Hot-restart the node
      ansible.builtin.command: /usr/bin/flotilla node upgrade -f /etc/flotilla/node.toml --binary /usr/bin/flotilla
      register: flotilla_reload
      changed_when: true
      when: >-
        'running' not in flotilla_binary.stdout_lines
        or (flotilla_config is changed and (flotilla_install is not changed or flotilla_config.backup_file is defined))
        or (flotilla_problems.stdout | default('{}', true) | from_json).problems | default([])
        | selectattr('message', 'search', 'node.toml has changed|only at a restart')
        | selectattr('nodes', 'contains', inventory_hostname) | list | length > 0

    - name: Restart the node for a setting that needs it
      # The drain moves apps that have no other replica. It fails if it cuts sessions or no node can take an app.
      ansible.builtin.shell: |
        node() { /usr/bin/flotilla --addr {{ flotilla_listen }} --timeout 2m node "$@" {{ inventory_hostname | quote }}; }
        {% if inventory_hostname in in_service + cordoned and in_service | reject('eq', inventory_hostname) | list %}
        # A node that has just started rejects commands until it has opened its store.
        undrain() { for _ in $(seq 60); do node undrain && return 0; sleep 1; done; exit 1; }
        trap 'undrain{{ "; node cordon || exit 1" if inventory_hostname in cordoned else "" }}' EXIT
        # An interrupted play hangs up, after which nobody reads the output. dash runs no EXIT trap on a signal.
        trap 'exec >/dev/null 2>&1; exit 1' HUP INT TERM
        node drain --deadline 1m
        {% endif %}
        systemctl restart flotilla
      vars:
        cordoned: >-
          {{ (flotilla_before.stdout | default('{}', true) | from_json).nodes | default([])
          | selectattr('health.state', 'eq', 'cordoned') | map(attribute='name') | list }}
        in_service: >-
          {{ (flotilla_before.stdout | default('{}', true) | from_json).nodes | default([])
          | rejectattr('health.state', 'in', ['cordoned', 'draining', 'drained']) | map(attribute='name') | list }}
      changed_when: true
      when: "'only at a restart' in flotilla_reload.stdout | default('')"

    - name: Keep a copy of the node.toml that is in effect
      ansible.builtin.command: cp --preserve /etc/flotilla/node.toml {{ flotilla_applied_config }}
      changed_when: false

  rescue:
    # Otherwise the next start would read a rejected file, which an interrupted play may have written.
    - name: Restore the previous node.toml
      ansible.builtin.shell: |
        for file in {{ flotilla_applied_config }} {{ flotilla_config.backup_file | default('') | quote }}; do
          [ ! -f "$file" ] || exec cp "$file" /etc/flotilla/node.toml
        done
      changed_when: true

    - name: Stop the play
      ansible.builtin.fail:
        msg: >-
          Failed to apply the package or node.toml; see the error above. A node that was running still serves.
          If it rejected the package, run the play with the previous one before the node restarts.
