# Like envoy.yaml, but the fleet publishes the nodes, after `flotilla balancer add envoy mesh --port 7403`. Copy the
# listener and the cluster `tcp_8080` for each port. Check after changes: `envoy --mode validate -c envoy-xds.yaml`
#
# The cluster's transport_socket passes the client address in a PROXY header. The port must accept it (web.toml).
# A port without proxy_protocol would parse the header as a request: remove the transport_socket for such a port.
node: { id: edge-1, cluster: edge }

admin:
  address: { socket_address: { address: 127.0.0.1, port_value: 9901 } }

dynamic_resources:
  ads_config:
    api_type: DELTA_GRPC
    transport_api_version: V3
    grpc_services: [ { envoy_grpc: { cluster_name: fleet } } ]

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
    type: EDS
    lb_policy: LEAST_REQUEST
    connect_timeout: 2s
    # Both are 1,024 by default, for all nodes together. The nodes have limits of their own.
    circuit_breakers: { thresholds: [ { max_connections: 1000000000, max_pending_requests: 1000000000 } ] }
    eds_cluster_config: { service_name: tcp_8080, eds_config: { ads: {}, resource_api_version: V3 } }
    # Without a leader, a node publishes all nodes that should serve. This check finds those that are down.
    health_checks:
    - { tcp_health_check: {}, timeout: 2s, interval: 1s, no_traffic_interval: 1s, unhealthy_threshold: 2, healthy_threshold: 1 }
    ignore_health_on_host_removal: true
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

  # Any node accepts the xDS stream; followers forward it to the leader.
  - name: fleet
    type: STATIC
    connect_timeout: 1s
    common_lb_config: { healthy_panic_threshold: { value: 0 } }
    # Otherwise a new Envoy waits for its endpoints whenever it picks a node that is down.
    health_checks:
    - { tcp_health_check: {}, timeout: 1s, interval: 1s, no_traffic_interval: 1s, unhealthy_threshold: 1, healthy_threshold: 1 }
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: { http2_protocol_options: { connection_keepalive: { interval: 10s, timeout: 5s } } }
    load_assignment:
      cluster_name: fleet
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 10.0.0.11, port_value: 7403 } } }
        - endpoint: { address: { socket_address: { address: 10.0.0.12, port_value: 7403 } } }
        - endpoint: { address: { socket_address: { address: 10.0.0.13, port_value: 7403 } } }
