//! Access to the machine: the clock, resource limits, sockets, the data directory and outgoing HTTP requests.

pub(crate) mod allocator;
pub(crate) mod clock;
pub(crate) mod data_dir;
pub(crate) mod fd_limit;
pub(crate) mod http_client;
pub(crate) mod local_socket;
pub(crate) mod resync;
pub(crate) mod sockets;
pub(crate) mod token_file;
