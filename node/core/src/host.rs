//! Access to the machine: the clock, resource limits, sockets, the data directory and outgoing HTTP requests.

pub mod allocator;
pub mod blocking;
pub mod clock;
pub mod data_dir;
pub mod fd_limit;
pub mod http_client;
pub mod local_socket;
pub mod program;
pub mod resync;
pub mod sockets;
pub mod token_file;
