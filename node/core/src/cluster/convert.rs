//! Converts member records and node reports from and to the messages that nodes exchange.

mod failover;
mod member;
mod report;

pub use member::*;
pub use report::*;
