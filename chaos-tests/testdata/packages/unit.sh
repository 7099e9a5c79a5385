# Reloads a node under the shipped unit.
. "$(dirname "$0")/machines.sh"

package deb 1
boot 1
on 1 sh -c 'dpkg --install /test/flotilla_1_*.deb'
on 1 tee -a /etc/flotilla/node.toml <<'END'
[admin]
listen = "127.0.0.1:7401"
[limits]
workers = 1
memory_budget_bytes = "400MiB"
[log]
directory = "/var/log/flotilla"
END
on 1 systemctl restart flotilla
[ "$(on 1 stat --format %a /etc/flotilla/node.toml /var/lib/flotilla | xargs)" = "640 700" ]
on 1 flotilla cluster init --name unit
apply_app 1
on 1 flotilla app apply -f - <<'END'
[[app]]
name = "files"
listen = ["http:81"]
targets = ["127.0.0.1:7401"]
limits = { buffer_requests = true, max_body_size = "10MiB" }
log.output = "file:files.log"
END

edit() { on 1 sed -i "$1" /etc/flotilla/node.toml; }
status_says() { { on 1 flotilla status || true; } | grep "$1"; }
has_restarted() { on 1 systemctl show flotilla | grep --line-regexp "NRestarts=$1" && get 1; }

# Announces uploads until one is refused, and sets `admitted`. Their memory is reserved, but not in use yet.
upload() {
  local size=$((8 << 20)) socket status
  for ((admitted = 0; admitted < 100; admitted++)); do
    exec {socket}<>/dev/tcp/10.0.0.11/81
    printf 'POST / HTTP/1.1\r\nHost: files\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n' $size >&$socket
    read -r -t 60 _ status _ <&$socket || break
    [ "$status" = 100 ] || break
  done
}

echo "== The log directory of the manual is writable."
await curl --silent --fail http://10.0.0.11:81/livez
await on 1 test -s /var/log/flotilla/files.log

echo "== A reload changes an address to the wildcard, and says what needs a restart."
edit 's/127.0.0.1:7401/0.0.0.0:7401/; s/workers = 1/workers = 2/'
await status_says 'node.toml has changed'
on 1 flotilla node upgrade -f /etc/flotilla/node.toml | grep 'only at a restart'
curl --silent --fail http://10.0.0.11:7401/livez
await status_says 'only at a restart'

echo "== The old and the new process share one memory budget."
upload
before=$admitted
on 1 systemctl reload flotilla
upload
[ "$before" -ge 10 ] && [ "$admitted" -le $((before / 4)) ] || fail "$before uploads before the reload, and $admitted more after it"

echo "== A crash restarts the service, although an older process still drains."
on 1 kill -KILL "$(node_pid 1)"
await has_restarted 1
