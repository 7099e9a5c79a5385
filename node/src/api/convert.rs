//! All conversions between the API's protobuf messages and the internal types.

mod app;
mod app_status;
mod balancer;
mod diagnostics;
mod event;
mod log;
mod member;
mod plan;
mod raft;
mod report;
mod rollout;
mod status;
mod target;
mod team;

pub(crate) use app::*;
pub(crate) use balancer::*;
pub(crate) use diagnostics::*;
pub(crate) use event::*;
pub(crate) use log::*;
pub(crate) use member::*;
pub(crate) use plan::*;
pub(crate) use raft::*;
pub(crate) use report::*;
pub(crate) use rollout::*;
pub(crate) use status::*;
pub(crate) use target::*;
pub(crate) use team::*;

use crate::error::MalformedMessage;

pub(crate) fn required<T>(field: Option<T>, name: &'static str) -> Result<T, MalformedMessage> {
    field.ok_or_else(|| MalformedMessage(format!("{name} is missing")))
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
