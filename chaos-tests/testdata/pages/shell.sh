# What the shell of every command in a transcript knows.
set -o pipefail
repository=${BASH_SOURCE[0]%/chaos-tests/*}
# The editor of `app edit`.
export EDITOR="sed -i s/change/edited/"
# Each command has a shell of its own.
[ ! -e api.token ] || TOKEN=$(<api.token)

# `on NUMBER COMMAND` becomes a command on that machine.
on() {
  if [ "$1" = 1 ]; then exec "${@:2}"; else exec ip netns exec "n$1" "${@:2}"; fi
}

# Other people's machines are other homes.
ssh() {
  mkdir -p "homes/$1" && (cd "homes/$1" && HOME=$PWD bash -c "${*:2}")
}

# `settings NUMBER` prints the file of a node.
settings() {
  local data=/var/lib/flotilla
  [ "$1" = 1 ] || data+=-n$1
  cat <<END
name = "n$1"
zone = "z$1"
data_dir = "$data"
cluster = { listen = "0.0.0.0:7400", advertise = "10.0.0.1$1:7400" }
admin = { listen = "0.0.0.0:7401" }
traffic = { drain = "2s", balancer_delay = "0s" }
END
}

# `start NUMBER…` starts new nodes.
start() {
  local number
  for number; do
    settings "$number" >"n$number.toml"
    on "$number" flotilla node run -f "n$number.toml" >>"n$number.log" 2>&1 &
    echo $! >"n$number.pid"
    curl -s --retry 30 --retry-connrefused --retry-delay 1 "http://10.0.0.1$number:7401/livez" || return
  done
}

# `lose NUMBER…` kills nodes and empties their disks.
lose() {
  local number pid
  for number; do
    pid=$(<"n$number.pid")
    kill -9 "$pid" 2>/dev/null
    # The ports stay open until the last thread has exited.
    while grep -qs '^State:[[:space:]]*[^Z[:space:]]' "/proc/$pid"/task/*/status; do sleep 0.05; done
    rm -rf "$(sed -n 's/^data_dir = "\(.*\)"/\1/p' "n$number.toml")"
  done
}

# Starts web servers on n1 and n2. `/cart` fails slowly.
targets() {
  cat >targets.cfg <<'END'
listen web
    mode http
    bind :3000,:3001
    maxconn 100
    timeout tarpit 600ms
    http-request tarpit deny_status 500 if { path /cart }
    http-request return status 200 content-type text/plain string welcome hdr x-target %[dst]:%[dst_port]
END
  (on 1 haproxy -q -D -n 100 -f targets.cfg) && (on 2 haproxy -q -D -n 100 -f targets.cfg)
}

# `region NUMBER…` makes the cluster `fra` of n1 and these nodes, and writes `web.toml`.
region() {
  local number
  targets && web >web.toml && start 1 "$@" && flotilla cluster init --name fra || return
  for number; do flotilla --addr "10.0.0.1$number" cluster join 10.0.0.11 || return; done
}

# `example PAGE WORD [LANGUAGE]` prints the first code block of a page that has the word; the default language is toml.
example() {
  awk -v word="$2" -v language="${3:-toml}" '/^```/ { if (inside && index(text, word)) { printf "%s", text; exit } inside = $0 == "```" language; text = ""; next }
    { text = text $0 "\n" }' "$repository/$1"
}

# `web [ROLLOUT]` prints the app of the README, a little changed each time and with the patience of a test.
web() {
  # The other pages expect the port 8080, which the README leaves to the demo app of `flotilla dev`.
  example README.md web.toml | sed s/http:8000/http:8080/
  echo "labels = { change = \"$RANDOM-$RANDOM\" }"
  echo 'log = { output = "none" }'
  echo "rollout = { min_healthy = \"50ms\", drain = \"1s\"${1:+, $1} }"
}

generate-spec() { web; }

# `certificate NAME` writes `NAME.pem` and `NAME.key` for `NAME.example`.
certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj "/CN=$1.example" \
    -addext "subjectAltName=DNS:$1.example" -out "$1.pem" -keyout "$1.key"
}

# htpasswd throws away what is typed before it asks.
htpasswd() { command htpasswd -i "$@" <<<secret; }
