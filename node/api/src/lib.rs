//! The contract of a node: every message and service, generated from `proto/`.

pub mod backup;
mod token;

pub use token::{InvalidToken, Token};

include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// The protocol as data, with its comments: an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

impl Method {
    /// `None`: it is none of ours.
    pub fn from_path(path: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|method| method.path() == path)
    }
}

/// The name in the certificate of every node, whatever its address is.
pub const NODE_NAME: &str = "node.flotilla";

/// Version 1 of the protocol. Fields are only added, tags never reused.
#[allow(unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("flotilla.v1");
}

/// What an Envoy says to a node that tells it endpoints: the part of Envoy's public API that this needs,
/// under Envoy's own package names, because they are the paths of the calls.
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
