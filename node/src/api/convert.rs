//! Converts between the internal types and the protobuf messages that clients use.

mod app;
mod app_status;
mod diagnostics;
mod event;
mod log;
mod plan;
mod rollout;
mod status;
mod target;
mod team;

pub(crate) use app::*;
pub(crate) use diagnostics::*;
pub(crate) use event::*;
pub(crate) use log::*;
pub(crate) use plan::*;
pub(crate) use rollout::*;
pub(crate) use status::*;
pub(crate) use target::*;
pub(crate) use team::*;

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
