//! The map of bans and pauses as version 0.5 has it.
//!
//! That version drops the fields and kinds that it does not know, also from what it relays and saves. It has an author's
//! role as a suffix of `by`, and a resume barrier as an ended pause of `state:APP` with the selection as text in `reason`.

use std::mem::take;

use flotilla_api::v1::{
    RestrictionDetails, RestrictionEntry, RestrictionRun, TargetSelection, restriction_details::AuthorRole,
    restriction_entry::Kind, target_selection::Weight,
};
use flotilla_raft_store::{Fleet, Role};

const ROLE_SUFFIXES: [(AuthorRole, &str); 2] =
    [(AuthorRole::Operator, " as operator"), (AuthorRole::Deployer, " as deployer")];
const BARRIER_PREFIX: &str = "state:";

/// Brings received or loaded entries into the current form.
pub(crate) fn upgrade(mut runs: Vec<RestrictionRun>) -> Vec<RestrictionRun> {
    for entry in runs.iter_mut().flat_map(|run| &mut run.entries) {
        if let Some(app) = entry.app.strip_prefix(BARRIER_PREFIX) {
            (entry.app, entry.kind) = (app.to_owned(), Kind::ResumeBarrier.into());
            if let Some(details) = &mut entry.details {
                details.selection = Some(parse_selection(&take(&mut details.reason)));
            }
        }
        let Some(details) = &mut entry.details else { continue };
        for (role, suffix) in ROLE_SUFFIXES {
            if let Some(by) = details.by.strip_suffix(suffix) {
                (details.by, details.author_role) = (by.to_owned(), role.into());
            }
        }
    }
    runs
}

/// Adds the old forms unless `fleet` is known to be finalized.
pub(crate) fn for_peers(runs: Vec<RestrictionRun>, fleet: Option<&Fleet>) -> Vec<RestrictionRun> {
    if fleet.is_some_and(Fleet::is_finalized) { runs } else { with_old_forms(runs) }
}

/// Adds the old forms to the current ones. The file always has them, because a draining process of 0.5 follows it, and
/// may still hold the requests of a paused app when the cluster is finalized.
pub(crate) fn with_old_forms(mut runs: Vec<RestrictionRun>) -> Vec<RestrictionRun> {
    for run in &mut runs {
        for mut entry in take(&mut run.entries) {
            if let Some(details) = &mut entry.details {
                let role = details.author_role();
                details.by.extend(ROLE_SUFFIXES.iter().filter(|(of, _)| *of == role).map(|(_, text)| *text));
            }
            // Both have the same version, so a reader keeps the first that it understands.
            let old = (entry.kind() == Kind::ResumeBarrier).then(|| barrier_as_pause(entry.clone()));
            run.entries.push(entry);
            run.entries.extend(old);
        }
    }
    runs
}

/// Returns the role of a manual ban's author. A ban that version 0.4 added has none, so the author's present role counts.
/// `deployer` is the name of the caller, who is one.
pub fn author_role(ban: &RestrictionDetails, fleet: &Fleet, deployer: Option<&str>) -> AuthorRole {
    if ban.author_role() != AuthorRole::Unspecified {
        return ban.author_role();
    }
    let name = ban.by.rsplit_once(" from ").map_or("", |(name, _)| name);
    let user = fleet.trust.as_ref().and_then(|trust| trust.users.get(name));
    let is_deployer =
        deployer == Some(name) || user.is_some_and(|user| user.role < Role::Operator || user.team.is_some());
    if is_deployer { AuthorRole::Deployer } else { AuthorRole::Operator }
}

fn barrier_as_pause(mut entry: RestrictionEntry) -> RestrictionEntry {
    if let Some(details) = &mut entry.details {
        let TargetSelection { serving, weights } = details.selection.take().unwrap_or_default();
        let weights = weights.iter().map(|Weight { target, weight }| format!(" {target}={weight}"));
        details.reason = serving.iter().map(u64::to_string).chain(weights).collect();
    }
    RestrictionEntry { kind: Kind::Pause.into(), app: format!("{BARRIER_PREFIX}{}", entry.app), ..entry }
}

/// Parses `GENERATION TARGET=WEIGHT…`. The generation may be missing, and the path of a Unix socket may have spaces.
fn parse_selection(text: &str) -> TargetSelection {
    let mut words = text.split(' ');
    let serving = words.next().and_then(|generation| generation.parse().ok());
    let (mut weights, mut start) = (Vec::new(), String::new());
    for word in words {
        match word.rsplit_once('=').and_then(|(end, weight)| Some((end, weight.parse().ok()?))) {
            Some((end, weight)) => weights.push(Weight { target: take(&mut start) + end, weight }),
            None => start.extend([word, " "]),
        }
    }
    TargetSelection { serving, weights }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_proxy::BanKey;

    use super::*;
    use crate::{
        restrictions::map::{Key, Map, Now, VersionVector},
        testing::TestLog,
    };

    fn ban(host: u8, by: &str, role: AuthorRole) -> (Key, RestrictionDetails) {
        let key = BanKey { app: None, network: format!("10.0.0.{host}/32").parse().unwrap() };
        (Key::Ban(key), RestrictionDetails { by: by.into(), author_role: role.into(), ..Default::default() })
    }

    fn barrier(app: &str, serving: Option<u64>, weights: &[(&str, u32)]) -> (Key, RestrictionDetails) {
        let weights = weights.iter().map(|&(target, weight)| Weight { target: target.into(), weight });
        let selection = Some(TargetSelection { serving, weights: weights.collect() });
        (Key::ResumeBarrier(app.into()), RestrictionDetails { index: 9, selection, ..Default::default() })
    }

    fn old_barrier(app: &str, reason: &str) -> (Key, RestrictionDetails) {
        let details = RestrictionDetails { index: 9, reason: reason.into(), ..Default::default() };
        (Key::Pause(app.into()), details)
    }

    /// Returns the same entries as this version and as 0.5 write them. Equal details in a row are sent once.
    fn current_and_old() -> [Vec<RestrictionRun>; 2] {
        let none = AuthorRole::Unspecified;
        let pairs = [
            (ban(1, "ann from ::1", AuthorRole::Operator), ban(1, "ann from ::1 as operator", none)),
            (ban(2, "ann from ::1", AuthorRole::Operator), ban(2, "ann from ::1 as operator", none)),
            (barrier("a", Some(7), &[]), old_barrier("state:a", "7")),
            (barrier("b", Some(7), &[]), old_barrier("state:b", "7")),
            (barrier("c", None, &[]), old_barrier("state:c", "")),
            (barrier("d", None, &[("db:1", 0)]), old_barrier("state:d", " db:1=0")),
            (
                barrier("e", Some(7), &[("[::1]:80", 3), ("unix:/a=b c", 0)]),
                old_barrier("state:e", "7 [::1]:80=3 unix:/a=b c=0"),
            ),
            (ban(3, "bob from ::1", AuthorRole::Deployer), ban(3, "bob from ::1 as deployer", none)),
            (ban(4, "node n1", none), ban(4, "node n1", none)),
        ];
        <[Vec<_>; 2]>::from(pairs.into_iter().unzip::<_, _, Vec<_>, Vec<_>>()).map(|entries| {
            let mut map = Map::new(1);
            for (key, details) in entries {
                let duration = if key.ban().is_some() { 1_000 } else { 0 };
                map.write(key, duration, Arc::new(details), Now { monotonic: 0, wall: 0 });
            }
            map.missing(&VersionVector::new(), None, usize::MAX, 0)
        })
    }

    fn relay(runs: Vec<RestrictionRun>) -> Vec<RestrictionRun> {
        let mut map = Map::new(2);
        map.merge(runs, 0);
        map.missing(&VersionVector::new(), None, usize::MAX, 0)
    }

    #[test]
    fn every_form_is_read_as_the_current_one() {
        let [current, old] = current_and_old();
        for runs in [old, with_old_forms(current.clone()), current.clone()] {
            assert_eq!(relay(upgrade(runs)), current);
        }
    }

    #[test]
    fn version_0_5_reads_what_it_would_have_written() {
        let [current, old] = current_and_old();
        let mut runs = with_old_forms(current);
        for entry in &mut runs[0].entries {
            if entry.kind() == Kind::ResumeBarrier {
                entry.set_kind(Kind::Unspecified);
            }
            if let Some(details) = &mut entry.details {
                (details.author_role, details.selection) = (0, None);
            }
        }
        assert_eq!(relay(runs), old);
    }

    #[test]
    fn peers_get_the_old_forms_until_the_cluster_is_finalized() {
        let ([current, _], mut fleet) = (current_and_old(), Fleet::default());
        assert_eq!(for_peers(current.clone(), None), with_old_forms(current.clone()));
        assert_eq!(for_peers(current.clone(), Some(&fleet)), with_old_forms(current.clone()));
        fleet = TestLog::new().fleet;
        assert_eq!(for_peers(current.clone(), Some(&fleet)), current);
    }

    #[test]
    fn a_ban_without_a_role_is_an_operators_unless_its_author_is_a_deployer_now() {
        for (recorded, caller, expected) in [
            (AuthorRole::Operator, "ann", AuthorRole::Operator),
            (AuthorRole::Deployer, "bob", AuthorRole::Deployer),
            (AuthorRole::Unspecified, "ann", AuthorRole::Deployer),
            (AuthorRole::Unspecified, "bob", AuthorRole::Operator),
        ] {
            let (_, details) = ban(1, "ann from ::1", recorded);
            assert_eq!(author_role(&details, &TestLog::new().fleet, Some(caller)), expected);
        }
    }
}
