//! Services that each worker thread provides to its connections: timers, buffers, pipes and scheduling.

pub mod buffers;
pub mod client;
pub mod clock;
pub mod date;
pub mod descriptors;
pub mod epoll_set;
pub mod heavy;
pub mod mapping;
pub mod pipe;
pub mod read_buf;
pub mod sweep;
pub mod task;
pub mod time_slice;
