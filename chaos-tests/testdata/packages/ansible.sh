# Runs the example playbook and inventory against three machines: n1 and n2 with the deb, n3 with the rpm.
# FLOTILLA_RELEASED is the binary for the first package; by default, both packages have the same one.
. "$(dirname "$0")/machines.sh"

for kind in deb rpm; do
  program=${FLOTILLA_RELEASED:-$program} package $kind 1
  package $kind 2
done
for n in 1 2 3; do
  boot $n
  # The play would collect the recovery keys of the host's own clusters.
  on $n sh -c 'mkdir -p /root/.config/flotilla && mount -t tmpfs tmpfs /root/.config/flotilla'
done
provide_glibc 3 99

# Stands in for ssh, whose last two arguments are the address and the command.
cat >"$dir/ssh" <<'END'
#!/bin/bash
address=${*: -2:1}
exec "${0%/*}/on" "${address: -1}" sh -c "${*: -1}"
END
chmod +x "$dir/ssh"
cat >"$dir/packages.yaml" <<END
flotilla:
  vars:
    ansible_user: root
    ansible_python_interpreter: /usr/bin/python3
    flotilla_package: $dir/flotilla_{{ release }}_$(dpkg --print-architecture).deb
  hosts:
    n3:
      flotilla_package: $dir/flotilla-{{ release }}-1.$(rpm --eval '%{_arch}').rpm
END

# play RELEASE [ARGUMENTS]
play() {
  LC_ALL=C.UTF-8 XDG_CONFIG_HOME=$dir/config ANSIBLE_HOME=$dir/ansible ANSIBLE_NOCOLOR=1 ANSIBLE_PIPELINING=1 ANSIBLE_SSH_EXECUTABLE=$dir/ssh \
    ANSIBLE_SSH_ARGS='' ANSIBLE_SSH_TRANSFER_METHOD=piped ANSIBLE_TIMEOUT=120 ANSIBLE_INTERNAL_POLL_INTERVAL=0.05 \
    ANSIBLE_MODULE_COMPRESSION=ZIP_STORED \
    ansible-playbook -i "$repository/deploy/ansible/inventory.yaml" -i "$dir/packages.yaml" \
    "$repository/deploy/ansible/playbook.yaml" -e "release=$1" "${@:2}" </dev/null 2>&1 | tee "$dir/play.log"
}

each() { for n in 1 2 3; do "$1" $n; done; }
has_status() { on 2 flotilla --addr 10.0.0.12 cluster status -o json | jq --exit-status "$1"; }
has_three_voters() { on 3 flotilla --addr 10.0.0.13 cluster status -o json | jq --exit-status '.votersLive == 3'; }

echo "== The first run forms the cluster."
play 1
await has_three_voters
apply_app 2 10.0.0.12
mains=$(each main_pid)
nodes=$(each node_pid)
modes() { on "$1" stat --format %a /etc/flotilla/node.toml /var/lib/flotilla; }
[ "$(each modes | xargs)" = "640 700 640 700 640 700" ]

echo "== The control machine has the recovery key."
grep "$(on 2 flotilla --addr 10.0.0.12 cluster recovery-key show)" "$dir"/config/flotilla/recovery-keys/*.key
[ "$(stat --format %a "$dir"/config/flotilla/recovery-keys/*.key)" = 600 ]

echo "== The second run changes nothing, even with other peers."
play 1 -e '{"flotilla_peers": ["n1", "n2", "n3"]}'
[ "$(grep --count ' changed=0 ' "$dir/play.log")" = 3 ]
[ "$(each node_pid)" = "$nodes" ]

echo "== A rejected node.toml is restored, and the play stops at the first node."
each start_client
# As if an interrupted play had written it.
on 1 sh -c 'echo invalid >>/etc/flotilla/node.toml'
refute play 1 -e flotilla_extra_config=invalid
grep 'Failed to apply' "$dir/play.log"
refute grep '\[n[23]\]' "$dir/play.log"
refute on 1 grep invalid /etc/flotilla/node.toml

echo "== A newer package upgrades each node, and waits for it before the next."
play 2
steps=$(awk '/^TASK/ { step = /Install the package/ ? "install" : /Wait until/ ? "wait" : "" }
  step && /^(ok|changed):/ { printf "%s %s%s, ", step, $1, $2 }' "$dir/play.log")
[ "$steps" = "$(for n in 1 2 3; do printf 'install changed:[n%s], wait ok:[n%s], ' $n $n; done)" ]
each runs_installed_binary

echo "== The older package takes a node back."
play 1 --limit n2
[ "$(on 2 dpkg-query --show --showformat '${Version}' flotilla)" = 1 ]
runs_installed_binary 2

echo "== A setting that an interrupted play has written is applied."
has_unapplied_setting() { { on 2 flotilla --addr 10.0.0.12 status || true; } | grep 'node.toml has changed'; }
on 2 sed -i 's/^zone *= .*/zone = "other"/' /etc/flotilla/node.toml
await has_unapplied_setting
play 1 --limit n2 -e flotilla_zone=other
grep -A1 'Write node.toml' "$dir/play.log" | grep '^ok:'
has_zone() { on 2 flotilla --addr 10.0.0.12 node list | grep other; }
await has_zone

stop_clients
[ "$(each main_pid)" = "$mains" ]

echo "== A play that is interrupted after its drain leaves the node in service."
on 2 sh -c 'cat >/usr/sbin/systemctl && chmod +x /usr/sbin/systemctl' <<'END'
#!/bin/sh
[ "$1" != restart ] || exec kill -HUP $PPID
exec /usr/bin/systemctl "$@"
END
refute play 1 --limit n2 -e '{"flotilla_extra_config": "[limits]\nworkers = 3"}'
on 2 rm /usr/sbin/systemctl
await has_status 'all(.nodes[]; .health.state == "healthy")'

echo "== A setting that needs a restart gets one, also together with a new package."
before=$(main_pid 2)
on 2 flotilla --addr 10.0.0.12 node cordon n2
play 2 --limit n2 --verbose -e '{"flotilla_extra_config": "[limits]\nworkers = 3"}'
[ "$(main_pid 2)" != "$before" ]
grep --quiet 'node drain --deadline' "$dir/play.log"
await has_status 'any(.nodes[]; .health.state == "cordoned")'
on 2 sh -c 'cat /proc/[0-9]*/task/*/comm 2>/dev/null || true' | grep -x proxy-2

echo "== No node is touched while another is down."
on 3 systemctl stop flotilla
# A stopping node waits only briefly for the leader to receive its last report.
is_missed() { { on 2 flotilla --addr 10.0.0.12 status || true; } | grep -E 'n3 is (stopped|down)'; }
await is_missed
refute play 2 --limit n2 -e flotilla_health_retries=1
refute grep 'Copy the package' "$dir/play.log"
refute play 2 --limit n2 -e 'flotilla_health_retries=1 flotilla_address=127.0.0.2'
grep 'was not touched' "$dir/play.log"
