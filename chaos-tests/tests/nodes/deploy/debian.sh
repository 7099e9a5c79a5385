#!/bin/sh
# What becomes of a machine that gets the Debian package, a newer one, and none any more. Runs as root under a systemd
# of its own; /test has the packages.
exec >/test/said 2>&1
set -ex

# Machines that tests run on may keep packages from starting services, and an index of all manuals takes long.
rm -f /usr/sbin/policy-rc.d /var/lib/man-db/auto-update

dpkg --install /test/flotilla_1_*.deb
systemctl is-active flotilla
systemctl is-enabled flotilla
flotilla cluster init --name clean
flotilla app apply -f /test/web.toml
dpkg --listfiles flotilla | grep -q man1/flotilla-app-apply.1.gz
dpkg --listfiles flotilla | grep --line-regexp "$(grep -o '/usr/share/doc/[^ ]*' /etc/flotilla/node.toml)"
dpkg --listfiles flotilla | grep /flotilla/v1/fleet.proto
perl -c /etc/needrestart/conf.d/flotilla.conf
readelf --section-headers /usr/bin/flotilla >/run/sections
[ "$(grep --count -e symtab -e debug_info /run/sections)" = 0 ]
bash -ec '. /usr/share/bash-completion/completions/flotilla; complete -p flotilla'

# New connections all the time; one that fails ends it.
( set +x
  count=0
  while curl --silent --show-error --fail --max-time 5 --output /dev/null http://127.0.0.1/; do
    count=$((count + 1))
    echo $count >/run/served
    [ ! -e /run/enough ] || exit 0
  done
  exit 1 ) &
clients=$!
echo '# mine' >>/etc/flotilla/node.toml
dpkg --install /test/flotilla_2_*.deb
grep mine /etc/flotilla/node.toml
pgrep --full -- --take-over
touch /run/enough
wait $clients
cat /run/served

# The process that took over dies: the service begins anew.
pkill --signal KILL --full -- --take-over
timeout 30 sh -c 'until systemctl show flotilla | grep -q NRestarts=1 && curl --silent http://127.0.0.1/; do sleep 0.1; done'

# It stops in peace after another upgrade, too.
systemctl reload flotilla
systemctl stop flotilla
systemctl show flotilla | grep --line-regexp Result=success
systemctl start flotilla
curl --silent --fail http://127.0.0.1/

dpkg --remove flotilla
! curl --silent http://127.0.0.1/
[ -e /var/lib/flotilla ] && [ -e /etc/flotilla/node.toml ]
dpkg --purge flotilla
[ ! -e /var/lib/flotilla ] && [ ! -e /etc/flotilla ] && [ ! -e /usr/bin/flotilla ]
! systemctl cat flotilla
echo everything was tried
