//! The gRPC API of a node: all messages and services, generated from `proto/`.

pub mod backup;
pub mod health;
pub mod local;
pub mod migration;
pub mod state;
mod token;
mod unary;

pub use token::{InvalidToken, Token};

include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// The protobuf definitions, including comments, as an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The response metadata key in which a write says whether it has changed anything: `true` or `false`.
pub const CHANGED_KEY: &str = "flotilla-changed";
/// Response metadata of every user's call: the name of the responding node's cluster.
pub const CLUSTER_KEY: &str = "flotilla-cluster-bin";
/// Error metadata of a node that was removed from its cluster: its id.
pub const REMOVED_KEY: &str = "flotilla-removed";

/// The DNS name in every node certificate, regardless of the node's address.
pub const NODE_NAME: &str = "node.flotilla";

/// The default port of a node's gRPC API.
pub const CLUSTER_PORT: u16 = 7400;

/// Appends [`CLUSTER_PORT`] to an address that has no port.
pub fn with_default_port(address: &str) -> String {
    if let Ok(ip) = address.trim_matches(['[', ']']).parse() {
        return std::net::SocketAddr::new(ip, CLUSTER_PORT).to_string();
    }
    if address.contains(':') { address.to_owned() } else { format!("{address}:{CLUSTER_PORT}") }
}

/// Version 1 of Flotilla's gRPC API. Field numbers are never reused.
#[allow(unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("flotilla.v1");

    /// Formats a TLS session ticket key for debugging, with its id but without its secret.
    impl std::fmt::Debug for TicketKey {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("TicketKey").field("id", &self.id).finish_non_exhaustive()
        }
    }
}

/// The subset of Envoy's xDS API that a node needs to serve endpoints to Envoy (EDS). It keeps Envoy's package names,
/// because they are part of the RPC paths.
#[allow(unreachable_pub, clippy::all)]
pub mod envoy {
    pub mod config {
        pub mod core {
            pub mod v3 {
                tonic::include_proto!("envoy.config.core.v3");
            }
        }
        pub mod endpoint {
            pub mod v3 {
                tonic::include_proto!("envoy.config.endpoint.v3");
            }
        }
    }
    pub mod service {
        pub mod discovery {
            pub mod v3 {
                tonic::include_proto!("envoy.service.discovery.v3");
            }
        }
        pub mod endpoint {
            pub mod v3 {
                tonic::include_proto!("envoy.service.endpoint.v3");
            }
        }
    }
}
