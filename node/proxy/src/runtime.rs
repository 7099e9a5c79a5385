//! Services that each worker thread provides to its connections: timers, buffers, pipes and scheduling.

pub(crate) mod buffers;
pub(crate) mod client;
pub(crate) mod clock;
pub(crate) mod date;
pub(crate) mod descriptors;
pub(crate) mod epoll_set;
pub(crate) mod heavy;
pub(crate) mod mapping;
pub(crate) mod pipe;
pub(crate) mod read_buf;
pub(crate) mod sweep;
pub(crate) mod task;
pub(crate) mod time_slice;
