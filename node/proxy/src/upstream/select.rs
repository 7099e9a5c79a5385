//! Decides which endpoints of a pool may be chosen, and with what weight. Pure.
//!
//! Health, backups, zones, slow start and panic come together here and nowhere else; the strategies see only the
//! result.

/// The facts about one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) weight: u32,
    pub(super) is_backup: bool,
    /// Whether the endpoint is in the zone of this proxy, or the zone does not matter.
    pub(super) is_near: bool,
    /// Whether its health checks pass; `None` before the first one.
    pub(super) is_passing: Option<bool>,
    /// Whether it is ejected because sessions and requests failed there.
    pub(super) is_ejected: bool,
    /// Whether its circuit is open, so that it gets no traffic.
    pub(super) is_open: bool,
    /// Tenths of its weight that it gets while it starts slowly, 1 to [`FULL`].
    pub(super) tenths: u32,
}

/// The `tenths` of an endpoint that is not starting slowly.
pub(super) const FULL: u32 = 10;

/// The endpoints that may be chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// Indexes of the endpoints that may be chosen, ascending, with their effective weights. The weights can only be
    /// compared with each other.
    pub(super) chosen: Vec<(u32, u32)>,
    /// Indexes of endpoints to use once all chosen ones were tried.
    pub(super) reserve: Vec<u32>,
    /// Whether too few endpoints can serve, so that all of them are chosen anyway.
    pub(super) is_panic: bool,
}

/// Percentage by which the zone of the proxy may be overloaded: it keeps all of its traffic until it has lost more than
/// about a third of its weight (Envoy's overprovisioning factor of 140 %).
const OVERPROVISIONED: u64 = 140;
/// Sum of the effective weights of two zones.
const PARTS: u64 = 1_000_000;

pub(super) fn select(all: &[Candidate], panic_threshold: u32) -> Selection {
    let members = || (0_u32..).zip(all).filter(|(_, candidate)| candidate.weight > 0);
    let primaries = || members().filter(|(_, candidate)| !candidate.is_backup);
    let fit_backups: Vec<_> = members().filter(|(_, one)| one.is_backup && one.is_fit()).collect();
    let known = sum(primaries().filter(|(_, one)| one.is_passing.is_some()));
    let fit: Vec<_> = primaries().filter(|(_, one)| one.is_fit()).collect();
    // Open circuits are based on real traffic and not on checks, so they stay open in a panic and do not contribute to
    // it.
    let unfit = sum(primaries().filter(|(_, one)| one.is_passing.is_some() && !one.is_well()));
    let are_few = unfit > 0 && (known - unfit) * 100 < known * u64::from(panic_threshold);
    if !are_few && !fit.is_empty() {
        let reserve = fit_backups.iter().map(|&(index, _)| index).collect();
        return by_zone(&fit, primaries(), reserve);
    }
    if !fit_backups.is_empty() {
        let mut chosen: Vec<_> = fit.into_iter().chain(fit_backups).collect();
        chosen.sort_unstable_by_key(|&(index, _)| index);
        return Selection { chosen: weighed(&chosen), ..Selection::default() };
    }
    if !are_few {
        // Ejection shifts traffic to better endpoints. Where there are none, it must not cause an outage.
        let ejected = members().filter(|(_, one)| one.is_passing == Some(true) && !one.is_open);
        let (backups, primaries): (Vec<_>, Vec<_>) = ejected.partition(|(_, one)| one.is_backup);
        let chosen = if primaries.is_empty() { backups } else { primaries };
        return Selection { chosen: weighed(&chosen), ..Selection::default() };
    }
    let everybody: Vec<_> = primaries().filter(|(_, one)| one.is_passing.is_some() && !one.is_open).collect();
    Selection { chosen: weighed(&everybody), reserve: Vec::new(), is_panic: true }
}

/// Prefers the endpoints in the zone of the proxy. Traffic that they cannot carry goes to the others.
fn by_zone<'a>(
    fit: &[(u32, &Candidate)],
    primaries: impl Iterator<Item = (u32, &'a Candidate)>,
    mut reserve: Vec<u32>,
) -> Selection {
    let (near, far): (Vec<_>, Vec<_>) = fit.iter().copied().partition(|(_, one)| one.is_near);
    if near.is_empty() || far.is_empty() {
        return Selection { chosen: weighed(fit), reserve, is_panic: false };
    }
    let (near_fit, far_fit) = (sum(near.iter().copied()), sum(far.iter().copied()));
    let near_all = sum(primaries.filter(|(_, one)| one.is_near && one.is_passing.is_some()));
    let kept = (PARTS * near_fit * OVERPROVISIONED / 100 / near_all).min(PARTS);
    if kept == PARTS {
        // Endpoints in other zones come before the backups.
        reserve.splice(0..0, far.iter().map(|&(index, _)| index));
        return Selection { chosen: weighed(&near), reserve, is_panic: false };
    }
    let part = |(index, one): (u32, &Candidate)| {
        let (parts, all) = if one.is_near { (kept, near_fit) } else { (PARTS - kept, far_fit) };
        let weight = u64::from(one.weight) * parts * u64::from(one.tenths) / all / u64::from(FULL);
        (index, u32::try_from(weight).unwrap_or(u32::MAX).max(1))
    };
    Selection { chosen: fit.iter().copied().map(part).collect(), reserve, is_panic: false }
}

/// Returns the configured weights, reduced for endpoints that start slowly.
fn weighed(chosen: &[(u32, &Candidate)]) -> Vec<(u32, u32)> {
    let is_plain = chosen.iter().all(|(_, one)| one.tenths == FULL);
    let weight = |one: &Candidate| match is_plain {
        true => one.weight,
        false => one.weight.saturating_mul(one.tenths),
    };
    chosen.iter().map(|&(index, one)| (index, weight(one))).collect()
}

fn sum<'a>(candidates: impl Iterator<Item = (u32, &'a Candidate)>) -> u64 {
    candidates.map(|(_, one)| u64::from(one.weight)).sum()
}

impl Candidate {
    fn is_well(&self) -> bool {
        self.is_passing == Some(true) && !self.is_ejected
    }

    fn is_fit(&self) -> bool {
        self.is_well() && !self.is_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses one word per endpoint: `+` = passing, `-` = failing, `?` = not checked, `e` = ejected, `o` = open
    /// circuit; then optionally a weight, `b` for a backup, `f` for another zone, `/3` for a slow start at three
    /// tenths.
    fn candidates(text: &str) -> Vec<Candidate> {
        let one = |word: &str| {
            let (word, tenths) = match word.split_once('/') {
                Some((word, tenths)) => (word, tenths.parse().unwrap()),
                None => (word, FULL),
            };
            let digits: String = word.chars().filter(char::is_ascii_digit).collect();
            Candidate {
                weight: digits.parse().unwrap_or(100),
                is_backup: word.contains('b'),
                is_near: !word.contains('f'),
                is_passing: if word.contains('?') { None } else { Some(!word.contains('-')) },
                is_ejected: word.contains('e'),
                is_open: word.contains('o'),
                tenths,
            }
        };
        text.split_whitespace().map(one).collect()
    }

    /// Checks the chosen endpoints as `index:weight`, then the reserve after `|`, with `!` in front for a panic.
    #[track_caller]
    fn check(text: &str, expected: &str) {
        let Selection { chosen, reserve, is_panic } = select(&candidates(text), 30);
        let chosen: Vec<String> = chosen.iter().map(|(index, weight)| format!("{index}:{weight}")).collect();
        let reserve: Vec<String> = reserve.iter().map(u32::to_string).collect();
        let panic = if is_panic { "!" } else { "" };
        let got = format!("{panic}{}|{}", chosen.join(" "), reserve.join(" "));
        assert_eq!(got, expected, "{text}");
    }

    #[test]
    fn who_passes_is_chosen_by_weight() {
        check("", "|");
        check("+ +", "0:100 1:100|");
        check("+7 -5 +3", "0:7 2:3|");
        check("+ +0", "0:100|");
    }

    #[test]
    fn nobody_is_chosen_before_the_first_check() {
        check("? ?", "|");
        check("? + ?", "1:100|");
    }

    #[test]
    fn ejected_ones_and_open_circuits_are_out() {
        check("+ e +", "0:100 2:100|");
        check("+ o +", "0:100 2:100|");
    }

    #[test]
    fn with_too_few_fit_ones_everybody_is_used() {
        check("+ - -", "0:100|");
        check("+ - - -", "!0:100 1:100 2:100 3:100|");
        check("- -", "!0:100 1:100|");
        check("-", "!0:100|");
        // The weights count: 10 of 100 are too few, 40 are not.
        check("+10 -90", "!0:10 1:90|");
        check("+40 -60", "0:40|");
        // An endpoint that was never checked does not count as failing, but is not used either.
        check("- ?", "!0:100|");
        check("+ ? ? ? ? ?", "0:100|");
        check("e e e +", "!0:100 1:100 2:100 3:100|");
    }

    #[test]
    fn a_threshold_of_zero_never_panics() {
        assert_eq!(select(&candidates("- - -"), 0), Selection::default());
    }

    #[test]
    fn without_a_threshold_ejected_endpoints_are_the_last_resort_and_failing_ones_never_are() {
        for (text, expected) in [
            ("+ - - -", &[0][..]),
            ("e - - -", &[0]),
            ("e + -", &[1]),
            ("e e -e", &[0, 1]),
            ("e +b", &[1]),
            ("e eb", &[0]),
            ("- eb", &[1]),
            ("e +0", &[0]),
            ("eo -", &[]),
        ] {
            let chosen: Vec<u32> =
                select(&candidates(text), 0).chosen.iter().map(|(index, _)| *index).collect();
            assert_eq!(chosen, expected, "{text}");
        }
    }

    #[test]
    fn open_circuits_are_no_reason_to_panic_and_no_way_out_of_it() {
        check("o o o", "|");
        check("o o o +", "3:100|");
        check("o - - -", "!1:100 2:100 3:100|");
    }

    #[test]
    fn backups_wait_until_too_few_others_are_fit() {
        check("+ +b", "0:100|1");
        check("- +b", "1:100|");
        check("+ - - - +b", "0:100 4:100|");
        check("+ - +b", "0:100|2");
        check("- -b", "!0:100|");
        check("o +b", "1:100|");
        check("? +b", "1:100|");
    }

    #[test]
    fn near_ones_come_first_and_give_away_what_they_cannot_carry() {
        check("+ +f", "0:100|1");
        check("+ +f +b", "0:100|1 2");
        check("- +f", "1:100|");
        check("+f +f", "0:100 1:100|");
        // 3 of 4 near endpoints carry everything (75 % x 1.4 > 100 %), 2 of 4 carry 70 %.
        check("+ + + - +f", "0:100 1:100 2:100|4");
        check("+ + - - +f", "0:350000 1:350000 4:300000|");
        check("+ + - - +f300 +f100", "0:350000 1:350000 4:225000 5:75000|");
    }

    #[test]
    fn a_slow_start_takes_its_share_in_tenths() {
        check("+ +/1", "0:1000 1:100|");
        check("+7 +3/5", "0:70 1:15|");
        check("+/10 +/10", "0:100 1:100|");
    }
}
