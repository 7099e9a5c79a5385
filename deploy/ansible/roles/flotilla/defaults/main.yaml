# Required: the path of a .deb or .rpm on the control machine.
flotilla_package: ""

# The inventory group with all nodes of this cluster, also those that --limit leaves out.
flotilla_group: flotilla
flotilla_cluster_name: flotilla

# The IP address at which other nodes reach this one. Set it in the inventory, where the other hosts can read it.
flotilla_address: "{{ ansible_host }}"
flotilla_region: "{{ flotilla_cluster_name }}"
flotilla_zone: default
flotilla_admin_listen: 127.0.0.1:7401
# More sections of node.toml, as text.
flotilla_extra_config: ""
# The directory on the control machine that gets the cluster's recovery key.
flotilla_recovery_keys: "{{ lookup('env', 'XDG_CONFIG_HOME') or lookup('env', 'HOME') ~ '/.config' }}/flotilla/recovery-keys"

# How often the cluster's health is polled after each node, one second apart, before the play fails.
flotilla_health_retries: 120
