# Sourced by the tests in this directory, which run as root: `bash TEST.sh PROGRAM EMPTY_DIRECTORY`.
#
# Boots throwaway machines with systemd from the host's root file system. The test runs in mount, network and PID
# namespaces of its own, so no process outlives it. Machine N has the address 10.0.0.1N, and the directory at /test.
set -euo pipefail
if [ $$ != 1 ]; then
  exec unshare --mount --propagation private --net --pid --fork --kill-child --mount-proc bash "$0" "$@"
fi
program=$(realpath "$1")
dir=$(realpath "$2")
repository=$(realpath "$(dirname "$0")/../../..")
cgroups=()
clients=()

# Repeats a command until it succeeds.
await() {
  local deadline=$((SECONDS + 180))
  until "$@" >"$dir/await.log" 2>&1; do
    [ $SECONDS -lt $deadline ] || { cat "$dir/await.log"; fail "timed out: $*"; }
    sleep 0.2
  done
}

fail() {
  echo "$*" >&2
  exit 1
}

# Unlike `! COMMAND`, this ends the test under `set -e`.
refute() {
  if "$@"; then fail "unexpected success: $*"; fi
}

# package KIND VERSION
package() {
  PACKAGES=$dir PACKAGE_VERSION=$2 COMPRESSION_LEVEL=1 "$repository/deploy/package" "$1" "$program"
}

# on N COMMAND...: runs the command in a machine.
on() {
  "$dir/on" "$@"
}

boot() {
  local n=$1 cgroup=flotilla-test-$SRANDOM hierarchy own=()
  # With --keep-unit, machines that start in the same cgroup would share the cgroups of their services.
  for hierarchy in /sys/fs/cgroup{,/systemd,/unified}; do
    [ ! -e "$hierarchy/cgroup.procs" ] || own+=("$hierarchy/$cgroup")
  done
  mkdir -m 0755 "${own[@]}"
  cgroups+=("${own[@]}")
  ip netns add "n$n"
  ip link add "n$n" type veth peer name eth0 netns "n$n"
  ip link set "n$n" master machines up
  ip -n "n$n" address add "10.0.0.1$n/24" dev eth0
  ip -n "n$n" link set eth0 up
  ip -n "n$n" link set lo up
  mkdir "/run/n$n"
  mount --bind / "/run/n$n"
  (
    for hierarchy in "${own[@]}"; do echo 0 >"$hierarchy/cgroup.procs"; done
    exec systemd-nspawn --quiet --directory "/run/n$n" --machine "n$n" --volatile=overlay --register=no --keep-unit \
      --network-namespace-path "/run/netns/n$n" --link-journal=no --console=pipe --bind "$dir:/test" \
      --boot systemd.unit=basic.target
  ) </dev/null >"$dir/n$n.log" 2>&1 &
  echo $! >"$dir/n$n.pid"
  await on "$n" systemctl is-active basic.target
  # The host may keep packages from starting services, and an index of all manual pages takes long.
  on "$n" rm -f /usr/sbin/policy-rc.d /var/lib/man-db/auto-update
}

# provide_glibc N VERSION: the host is not an rpm distribution, so this package stands in for its base system.
provide_glibc() {
  printf '%s\n' 'Name: glibc' "Version: $2" 'Release: 1' 'Summary: stub' 'License: none' 'BuildArch: noarch' \
    'Provides: /bin/sh /usr/sbin/useradd libgcc_s.so.1()(64bit)' '%description' '%files' >"$dir/glibc.spec"
  rpmbuild -bb --quiet --define "_topdir $dir/stub" --define "_dbpath $dir/stub/db" "$dir/glibc.spec"
  on "$1" rpm --upgrade "/test/stub/RPMS/noarch/glibc-$2-1.noarch.rpm"
}

# apply_app N [ADDRESS]: an app on a privileged port that needs no target.
apply_app() {
  on "$1" flotilla --addr "${2:-127.0.0.1}" app apply -f - <<'END'
[[app]]
name = "web"
listen = ["http:80"]
route = [{ name = "all", respond = { status = 204 } }]
END
}

# get N: one request to the app. Starting curl for each would cost more processor time than the nodes.
get() {
  local status
  { printf 'GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n' >&0 && read -r -t 60 _ status _; } \
    <>"/dev/tcp/10.0.0.1$1/80" && [ "$status" = 204 ]
}

# start_client N: opens new connections to the app until `stop_clients`, which fails if a request has failed.
start_client() {
  rm -f "$dir/stop"
  get "$1"
  (until [ -e "$dir/stop" ]; do get "$1" || exit 1; sleep 0.1; done; get "$1") &
  clients+=($!)
}

stop_clients() {
  local client
  touch "$dir/stop"
  for client in "${clients[@]}"; do wait "$client" || fail "a request failed"; done
  clients=()
}

# Prints the ID of systemd's main process, which a hot restart keeps, and that of the newest process, which it changes.
main_pid() { on "$1" systemctl show --value --property MainPID flotilla; }
node_pid() { on "$1" pgrep --newest --full '^/usr/bin/flotilla node run'; }

runs_installed_binary() {
  on "$1" test "/proc/$(node_pid "$1")/exe" -ef /usr/bin/flotilla
}

remove_cgroups() {
  find "$1" -depth -type d -exec rmdir {} +
}

clean_up() {
  local status=$? file cgroup
  for file in "$dir"/n?.pid; do
    [ "$status" != 0 ] && [ -e "$file" ] || continue
    cat "${file%.pid}.log"
    on "${file: -5:1}" journalctl --no-pager --lines 40 --unit flotilla || true
  done
  # The end of a machine's init ends all of its processes, and then systemd-nspawn.
  for file in "$dir"/n?.pid; do
    [ ! -e "$file" ] || pkill --signal KILL --parent "$(cat "$file")" || true
  done
  for cgroup in "${cgroups[@]}"; do await remove_cgroups "$cgroup"; done
}
trap clean_up EXIT
trap 'echo "failed at ${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND" >&2' ERR
set -E

cat >"$dir/on" <<'END'
#!/bin/sh
init=$(pgrep --parent "$(cat "${0%/*}/n$1.pid")" --exact systemd) || exit 1
shift
# Under nohup, SIGHUP would stay ignored.
exec nsenter --target "$init" --all env --default-signal --ignore-environment HOME=/root LANG=C.UTF-8 PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"
END
chmod +x "$dir/on"
mount -t tmpfs tmpfs /run
ip link add machines type bridge
ip address add 10.0.0.1/24 dev machines
ip link set machines up
