//! A DNS client, and the system's configuration for it. Caches nothing.

pub mod client;
pub mod files;
pub mod resolv_conf;
