//! Translates between the current forms of data and those of version 0.5, where they meet the disk or the network.

pub mod old_process;
pub mod restrictions;
