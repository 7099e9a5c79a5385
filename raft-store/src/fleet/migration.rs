//! Format levels, and everything that reads or writes the state of an earlier release. Performs no I/O.
//!
//! A new cluster is at the newest level. An upgraded one stays readable for the previous release until one log entry,
//! [`Change::Finalize`], migrates its state. Until then [`Fleet::admit`] keeps new forms out of the log, because a node
//! stops at an entry that it cannot decode.
//!
//! A store is a snapshot and the entries after it, which must replay to the state that their release had. So never change
//! what a command does: add a command or a field, or else a [`Rule`].

use std::{borrow::Cow, fmt};

use super::{ApplyResult, Fleet, LogPosition, Member};
use crate::{Change, Command, Rejection, Reply};

mod form;
mod issuer_note;
mod marks;
mod origins;
mod replay;
mod sync_label;
pub(crate) mod wire;

use form::Form;
use marks::{Convert as _, To};
pub use origins::describe_new_key;
pub(super) use replay::Rule;
pub(super) use sync_label::LABEL as SYNC_STATE_LABEL;

/// The release to which an upgraded cluster can return until it is finalized.
pub const PREVIOUS_RELEASE: &str = "0.5";

/// A version of the format of log entries, snapshots and specs, named after the first release that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FormatLevel {
    V0_1 = 1,
    V0_2 = 2,
    V0_3 = 3,
    V0_5 = 4,
    V0_6 = 5,
}

impl FormatLevel {
    const PREVIOUS: Self = Self::V0_5;
    const NEWEST: Self = Self::V0_6;

    /// The newest level that the release `version` reads, as far as this binary knows.
    fn of(version: &str) -> Self {
        let mut numbers = version.split(['.', '-', '+']).map_while(|number| number.parse::<u64>().ok());
        match (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) {
            (0, 0 | 1) => Self::V0_1,
            (0, 2) => Self::V0_2,
            (0, 3 | 4) => Self::V0_3,
            (0, 5) => Self::V0_5,
            _ => Self::V0_6,
        }
    }
}

/// Whether a process of the release `version` works beside this one.
pub fn is_supported_release(version: &str) -> bool {
    FormatLevel::of(version) >= FormatLevel::PREVIOUS
}

/// Why a change must wait for an upgrade.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooNew {
    /// `members` has the name and the version of each member that is behind.
    #[error("{what} must wait until all nodes are upgraded: {}", MemberVersions(.members))]
    ForMembers { members: Vec<(String, String)>, what: &'static str },
    #[error("{what} would keep nodes from returning to {PREVIOUS_RELEASE}, and the upgrade is not finalized")]
    NotFinalized { what: &'static str },
    #[error("{name} runs {version}, which is too old for this cluster: upgrade it first")]
    ForNewcomer { name: String, version: String },
}

/// What the leader must do with a command.
#[derive(Debug, PartialEq)]
pub enum Admission {
    Propose,
    /// It is the first apply that changes something, so this goes into the log before it.
    ProposeAfter(Box<Change>),
    /// It goes into the log in this form, which the previous release reads.
    ProposeAs(Box<Change>),
    /// It is an apply that would change nothing. It stays out of the log, and has this result.
    Reply(ApplyResult),
}

struct MemberVersions<'a>(&'a [(String, String)]);

impl fmt::Display for MemberVersions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, version)) in self.0.iter().enumerate() {
            write!(f, "{}{name} runs {version}", if index == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

/// Returns a change of the log in today's form. One in the old form may follow [`Change::Finalize`].
pub(super) fn read_change(change: &Change) -> Cow<'_, Change> {
    change.convert(To::Fields).map_or(Cow::Borrowed(change), Cow::Owned)
}

impl Fleet {
    /// Whether the cluster is at the newest format level, so that it cannot return to the previous release.
    pub fn is_finalized(&self) -> bool {
        self.has_level(FormatLevel::NEWEST)
    }

    /// The level that `cluster status` shows. Nothing tells those up to 3 apart any more.
    pub fn format_level(&self) -> u32 {
        self.cluster.format_level.max(FormatLevel::V0_3 as u32)
    }

    /// Whether a process of the release `version` can be part of this cluster.
    pub fn is_readable_by(&self, version: &str) -> bool {
        FormatLevel::of(version)
            >= if self.is_finalized() { FormatLevel::NEWEST } else { FormatLevel::PREVIOUS }
    }

    /// Decides whether and how a command may enter the log.
    pub fn admit(&self, command: &Command) -> Result<Admission, TooNew> {
        if let Some(Member { name, binary_version: version, .. }) = command.change.joining_member()
            && !self.is_readable_by(version)
        {
            return Err(TooNew::ForNewcomer { name: name.clone(), version: version.clone() });
        }
        if self.is_finalized() {
            return Ok(Admission::Propose);
        }
        match Form::of(&command.change) {
            Form::Apply => self.admit_apply(command),
            Form::Finalize => self.check_may_finalize().map(|()| Admission::Propose),
            Form::New(what) => self.check_finalized(what).map(|()| Admission::Propose),
            Form::Old => {
                let old =
                    issuer_note::write_change(&command.change).or_else(|| command.change.convert(To::Marks));
                Ok(old.map(Box::new).map_or(Admission::Propose, Admission::ProposeAs))
            }
        }
    }

    /// Whether a decision of the coordinator may enter the log. Without it, a rollout stays as it is until a user acts.
    pub fn admits(&self, transition: &crate::Transition) -> bool {
        self.is_finalized() || matches!(form::of_transition(transition), Form::Old)
    }

    fn admit_apply(&self, command: &Command) -> Result<Admission, TooNew> {
        self.check_may_apply()?;
        let before = self.finalized();
        let mut after = before.as_ref().clone();
        let result = after.apply(self.index + 1, command);
        if after.apps == before.apps && after.port_tables == before.port_tables {
            return Ok(Admission::Reply(result));
        }
        // Nobody has changed a file, and sync may only have restarted.
        if before.is_repeated_sync(&command.change) {
            return Err(TooNew::NotFinalized { what: "a sync that only reverts edits" });
        }
        let finalize = Box::new(Change::Finalize);
        let Change::By { who, .. } = &command.change else { return Ok(Admission::ProposeAfter(finalize)) };
        Ok(Admission::ProposeAfter(Box::new(Change::By { who: who.clone(), change: finalize })))
    }

    /// Refuses applies while versions are mixed. Each node checks this before it forwards one, because a leader of the
    /// previous release would read the specs by its own rules.
    pub fn check_may_apply(&self) -> Result<(), TooNew> {
        self.check_upgraded("an apply")
    }

    pub fn check_may_finalize(&self) -> Result<(), TooNew> {
        self.check_upgraded("finalizing the upgrade")
    }

    /// Refuses `what` until the upgrade is finalized.
    pub fn check_finalized(&self, what: &'static str) -> Result<(), TooNew> {
        self.check_upgraded(what)?;
        if self.is_finalized() { Ok(()) } else { Err(TooNew::NotFinalized { what }) }
    }

    fn check_upgraded(&self, what: &'static str) -> Result<(), TooNew> {
        let members = self.outdated_members();
        if members.is_empty() { Ok(()) } else { Err(TooNew::ForMembers { members, what }) }
    }

    /// The name and the version of each member that must be upgraded before the cluster can be finalized, also if it is
    /// down.
    pub fn outdated_members(&self) -> Vec<(String, String)> {
        if self.is_finalized() {
            return Vec::new();
        }
        let members = self.current_members().map(|(_, member)| member);
        members
            .filter(|member| FormatLevel::of(&member.binary_version) < FormatLevel::NEWEST)
            .map(|member| (member.name.clone(), member.binary_version.clone()))
            .collect()
    }

    /// Returns this state as it will be once it is finalized, which is what applies and restores decide on.
    pub fn finalized(&self) -> Cow<'_, Self> {
        let mut fleet = Cow::Borrowed(self);
        if !self.is_finalized() {
            fleet.to_mut().migrate();
        }
        fleet
    }

    pub(super) fn finalize(&mut self, at: LogPosition) -> ApplyResult {
        self.check_may_finalize().map_err(|error| Rejection::Stale { why: error.to_string() })?;
        if !self.is_finalized() {
            self.migrate();
            let message = format!("upgrade finalized: no node can return to {PREVIOUS_RELEASE}");
            self.record_event(at, None, None, message);
        }
        Ok(Reply::Done)
    }

    fn migrate(&mut self) {
        self.store_origins();
        self.store_sync_states();
        self.enter_level(FormatLevel::NEWEST);
    }

    /// A new cluster starts at the newest level. One that an earlier release created is only being replayed.
    pub(super) fn enter_first_level(&mut self, founder: &Member) {
        let is_new = FormatLevel::of(&founder.binary_version) == FormatLevel::NEWEST;
        self.enter_level(if is_new { FormatLevel::NEWEST } else { FormatLevel::V0_3 });
    }

    fn has_level(&self, level: FormatLevel) -> bool {
        self.cluster.format_level >= level as u32
    }

    fn enter_level(&mut self, level: FormatLevel) {
        self.cluster.format_level = self.cluster.format_level.max(level as u32);
    }

    /// The newest level that every member reads.
    fn supported_level(&self) -> FormatLevel {
        let levels = self.current_members().map(|(_, member)| FormatLevel::of(&member.binary_version));
        levels.min().unwrap_or(FormatLevel::V0_1)
    }
}

#[cfg(test)]
mod tests;
