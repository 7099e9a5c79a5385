# Three nodes behind HAProxy on one machine. From the top of the repository, with `docker compose` or `podman-compose`:
#   deploy/package image
#   docker compose -f deploy/compose/compose.yaml up --detach
#   docker compose -f deploy/compose/compose.yaml exec -T n1 /flotilla cluster init --name demo
#   docker compose -f deploy/compose/compose.yaml exec -T n1 /flotilla app apply -f - < web.toml
# An app that listens on port 8080 is then at http://localhost:8080.
services:
  n1:
    image: flotilla
    hostname: n1
    command: [node, run]
    environment:
      FLOTILLA_ZONE: a
      FLOTILLA_CLUSTER_ADVERTISE: "n1:7400"
      FLOTILLA_ADMIN_LISTEN: ":7401"
      FLOTILLA_JOIN: n2,n3
    volumes: ["n1:/var/lib/flotilla"]
    restart: unless-stopped
    # Longer than [traffic] drain plus twice balancer_delay.
    stop_grace_period: 60s
  n2:
    image: flotilla
    hostname: n2
    command: [node, run]
    environment:
      FLOTILLA_ZONE: b
      FLOTILLA_CLUSTER_ADVERTISE: "n2:7400"
      FLOTILLA_ADMIN_LISTEN: ":7401"
      FLOTILLA_JOIN: n1,n3
    volumes: ["n2:/var/lib/flotilla"]
    restart: unless-stopped
    stop_grace_period: 60s
  n3:
    image: flotilla
    hostname: n3
    command: [node, run]
    environment:
      FLOTILLA_ZONE: c
      FLOTILLA_CLUSTER_ADVERTISE: "n3:7400"
      FLOTILLA_ADMIN_LISTEN: ":7401"
      FLOTILLA_JOIN: n1,n2
    volumes: ["n3:/var/lib/flotilla"]
    restart: unless-stopped
    stop_grace_period: 60s
  haproxy:
    image: docker.io/library/haproxy:3.4
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    ports: ["8080:8080"]
    depends_on: [n1, n2, n3]
    restart: unless-stopped
volumes:
  n1: {}
  n2: {}
  n3: {}
