# Three nodes behind one address, as plain TCP: HTTP and TLS pass through to the apps. Clients connect to port 8080,
# whatever apps listen there; copy the listener and the cluster for each port. The nodes need `[admin] listen` on their
# own address. Check after changes: `envoy --mode validate -c envoy.yaml`
#
# The cluster's transport_socket passes the client address in a PROXY header. The port must accept it (web.toml).
# A port without proxy_protocol would parse the header as a request: remove the transport_socket for such a port.
admin:
  address: { socket_address: { address: 127.0.0.1, port_value: 9901 } }

static_resources:
  listeners:
  - name: tcp_8080
    address: { socket_address: { address: 0.0.0.0, port_value: 8080 } }
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: tcp_8080
          cluster: tcp_8080
          # Longer than the apps' own timeouts, so that the fleet decides when a session is idle.
          idle_timeout: 7200s
          # If a node refuses a connection, it is retried on another node, transparently to the client.
          max_connect_attempts: 3

  clusters:
  - name: tcp_8080
    type: STATIC
    lb_policy: LEAST_REQUEST
    connect_timeout: 2s
    # Both are 1,024 by default, for all nodes together. The nodes have limits of their own.
    circuit_breakers: { thresholds: [ { max_connections: 1000000000, max_pending_requests: 1000000000 } ] }
    load_assignment:
      cluster_name: tcp_8080
      endpoints:
      - lb_endpoints:
        - endpoint:
            address: { socket_address: { address: 10.0.0.11, port_value: 8080 } }
            health_check_config: { port_value: 7401 }
        - endpoint:
            address: { socket_address: { address: 10.0.0.12, port_value: 8080 } }
            health_check_config: { port_value: 7401 }
        - endpoint:
            address: { socket_address: { address: 10.0.0.13, port_value: 8080 } }
            health_check_config: { port_value: 7401 }
    health_checks:
    - http_health_check: { path: "/readyz?port=8080", retriable_statuses: [ { start: 503, end: 504 } ] }
      timeout: 2s
      interval: 1s
      # Otherwise Envoy checks only once a minute until the first client arrives.
      no_traffic_interval: 1s
      # A node is up sooner than another is down, so an app that moves always has one.
      unhealthy_threshold: 2
      healthy_threshold: 1
      transport_socket_match_criteria: { check: true }
    # The admin port takes no PROXY header.
    transport_socket_matches:
    - name: check
      match: { check: true }
      transport_socket:
        name: envoy.transport_sockets.raw_buffer
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer
    # Otherwise Envoy's panic mode sends traffic to draining or failed nodes once fewer than half are healthy.
    common_lb_config: { healthy_panic_threshold: { value: 0 } }
    transport_socket:
      name: envoy.transport_sockets.upstream_proxy_protocol
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport
        config: { version: V2 }
        transport_socket:
          name: envoy.transport_sockets.raw_buffer
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer
