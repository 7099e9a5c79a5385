flotilla_listen: "{{ '[%s]' % flotilla_address if ':' in flotilla_address else flotilla_address }}:7400"
flotilla_peers: "{{ groups[flotilla_group] | reject('eq', inventory_hostname) | list }}"
flotilla_format: "{{ flotilla_package.split('.') | last }}"
flotilla_package_copy: /var/cache/flotilla.{{ flotilla_format }}
# Root is an admin through the node's local socket, without a certificate.
flotilla_status_command: /usr/bin/flotilla --addr {{ flotilla_listen | quote }} cluster status -o json
flotilla_good_states: [healthy, cordoned, draining, drained]
flotilla_applied_config: /var/cache/flotilla.node.toml
