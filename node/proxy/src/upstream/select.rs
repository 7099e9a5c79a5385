//! Decides which endpoints of a pool may be chosen, and with what weight. Pure.
//!
//! Health, backups, zones, slow start and panic mode are combined here and nowhere else; the load balancing strategies
//! receive only the result.

/// The state of one endpoint, used to decide which endpoints of a pool may receive traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) weight: u32,
    pub(super) is_backup: bool,
    /// Whether the endpoint is in the same zone as this proxy; also true if zones do not affect its selection.
    pub(super) is_local_zone: bool,
    /// Whether the endpoint passes its health checks; `None` before the first check.
    pub(super) is_passing: Option<bool>,
    /// Whether outlier detection has ejected the endpoint.
    pub(super) is_ejected: bool,
    /// Whether the endpoint's circuit breaker is open, so that it gets no traffic.
    pub(super) is_circuit_open: bool,
    /// The fraction of its load balancing weight that the endpoint gets during slow start, in tenths: 1 to
    /// [`FULL_WEIGHT_TENTHS`].
    pub(super) slow_start_tenths: u32,
}

/// The factor by which an endpoint's configured load balancing weight is normally multiplied. An endpoint in slow start
/// gets a smaller factor, so its weight can rise in steps of one tenth.
pub(super) const FULL_WEIGHT_TENTHS: u32 = 10;

/// The endpoints of a pool that the load balancer may choose from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// Indexes of the endpoints that the load balancer may pick, ascending, with their effective weights. The weights
    /// are relative and have no absolute scale.
    pub(super) chosen: Vec<(u32, u32)>,
    /// Indexes of fallback endpoints, which retries use once all regular endpoints have been tried.
    pub(super) reserve: Vec<u32>,
    /// See [`super::EndpointSet::ejected`]. Primaries come first.
    pub(super) ejected: Vec<u32>,
    /// Whether the pool is in panic mode: too few endpoints are healthy, so all are chosen regardless of health.
    pub(super) is_panic: bool,
}

/// Overprovisioning factor for zone-aware load balancing, in percent, as in Envoy. The proxy sends all traffic to the
/// endpoints in its own zone until more than about 29 % of their total weight is unavailable.
const OVERPROVISIONING_PERCENT: u64 = 140;
/// The total to which endpoint weights are scaled when traffic is split between the proxy's own zone and the other
/// zones.
const ZONE_WEIGHT_TOTAL: u64 = 1_000_000;

pub(super) fn select(all: &[Candidate], panic_threshold: u32) -> Selection {
    let members = || (0_u32..).zip(all).filter(|(_, candidate)| candidate.weight > 0);
    let primaries = || members().filter(|(_, candidate)| !candidate.is_backup);
    let available_backups: Vec<_> =
        members().filter(|(_, endpoint)| endpoint.is_backup && endpoint.is_available()).collect();
    let checked_weight = total_weight(primaries().filter(|(_, endpoint)| endpoint.is_passing.is_some()));
    let available: Vec<_> = primaries().filter(|(_, endpoint)| endpoint.is_available()).collect();
    // Open circuits are based on real traffic rather than health checks, so they stay open in panic mode and do not
    // count towards its threshold.
    let unhealthy_weight = total_weight(
        primaries().filter(|(_, endpoint)| endpoint.is_passing.is_some() && !endpoint.is_healthy()),
    );
    let is_below_threshold = unhealthy_weight > 0
        && (checked_weight - unhealthy_weight) * 100 < checked_weight * u64::from(panic_threshold);
    // Ejection shifts traffic to better endpoints. Where there are none, it must not cause an outage.
    let mut ejected: Vec<_> = members()
        .filter(|(_, one)| one.is_ejected && one.is_passing == Some(true) && !one.is_circuit_open)
        .collect();
    ejected.sort_by_key(|(_, endpoint)| endpoint.is_backup);
    let indexes = |of: &[(u32, &Candidate)]| Vec::from_iter(of.iter().map(|&(index, _)| index));
    let mut selection = Selection { ejected: indexes(&ejected), ..Selection::default() };
    selection.chosen = if !is_below_threshold && !available.is_empty() {
        selection.reserve = indexes(&available_backups);
        select_by_zone(&available, primaries(), &mut selection.reserve)
    } else if !available_backups.is_empty() {
        effective_weights(&Vec::from_iter(members().filter(|(_, endpoint)| endpoint.is_available())))
    } else if is_below_threshold {
        selection.is_panic = true;
        let checked = primaries().filter(|(_, one)| one.is_passing.is_some() && !one.is_circuit_open);
        effective_weights(&Vec::from_iter(checked))
    } else {
        let mut ranks = ejected.chunk_by(|one, other| one.1.is_backup == other.1.is_backup);
        effective_weights(ranks.next().unwrap_or_default())
    };
    selection.ejected.retain(|index| selection.chosen.binary_search_by_key(index, |one| one.0).is_err());
    selection
}

/// Prefers the endpoints in the zone of the proxy. Traffic beyond their capacity spills over to other zones.
fn select_by_zone<'a>(
    available: &[(u32, &Candidate)],
    primaries: impl Iterator<Item = (u32, &'a Candidate)>,
    reserve: &mut Vec<u32>,
) -> Vec<(u32, u32)> {
    let (local, remote): (Vec<_>, Vec<_>) =
        available.iter().copied().partition(|(_, candidate)| candidate.is_local_zone);
    if local.is_empty() || remote.is_empty() {
        return effective_weights(available);
    }
    let (local_available, remote_available) =
        (total_weight(local.iter().copied()), total_weight(remote.iter().copied()));
    let local_total = total_weight(
        primaries.filter(|(_, candidate)| candidate.is_local_zone && candidate.is_passing.is_some()),
    );
    let local_share = (ZONE_WEIGHT_TOTAL * local_available * OVERPROVISIONING_PERCENT / 100 / local_total)
        .min(ZONE_WEIGHT_TOTAL);
    if local_share == ZONE_WEIGHT_TOTAL {
        reserve.splice(0..0, remote.iter().map(|&(index, _)| index));
        return effective_weights(&local);
    }
    let scale_weight = |(index, candidate): (u32, &Candidate)| {
        let (parts, all) = if candidate.is_local_zone {
            (local_share, local_available)
        } else {
            (ZONE_WEIGHT_TOTAL - local_share, remote_available)
        };
        let weight = u64::from(candidate.weight) * parts * u64::from(candidate.slow_start_tenths)
            / all
            / u64::from(FULL_WEIGHT_TENTHS);
        (index, u32::try_from(weight).unwrap_or(u32::MAX).max(1))
    };
    available.iter().copied().map(scale_weight).collect()
}

/// Returns the effective load balancing weights: the configured ones, reduced for endpoints in slow start.
fn effective_weights(chosen: &[(u32, &Candidate)]) -> Vec<(u32, u32)> {
    let all_at_full_weight =
        chosen.iter().all(|(_, candidate)| candidate.slow_start_tenths == FULL_WEIGHT_TENTHS);
    let weight = |candidate: &Candidate| match all_at_full_weight {
        true => candidate.weight,
        false => candidate.weight.saturating_mul(candidate.slow_start_tenths),
    };
    chosen.iter().map(|&(index, candidate)| (index, weight(candidate))).collect()
}

fn total_weight<'a>(candidates: impl Iterator<Item = (u32, &'a Candidate)>) -> u64 {
    candidates.map(|(_, candidate)| u64::from(candidate.weight)).sum()
}

impl Candidate {
    fn is_healthy(&self) -> bool {
        self.is_passing == Some(true) && !self.is_ejected
    }

    fn is_available(&self) -> bool {
        self.is_healthy() && !self.is_circuit_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a test description of a pool's endpoints, one word each. A word starts with the health state: `+` =
    /// passing, `-` = failing, `?` = not checked, `e` = ejected, `o` = open circuit. It may continue with a weight, `b`
    /// for a backup, `f` for another zone, or `/3` for a slow start at three tenths of the weight.
    fn candidates(text: &str) -> Vec<Candidate> {
        let parse_word = |word: &str| {
            let (word, slow_start_tenths) = match word.split_once('/') {
                Some((word, slow_start_tenths)) => (word, slow_start_tenths.parse().unwrap()),
                None => (word, FULL_WEIGHT_TENTHS),
            };
            let digits: String = word.chars().filter(char::is_ascii_digit).collect();
            Candidate {
                weight: digits.parse().unwrap_or(100),
                is_backup: word.contains('b'),
                is_local_zone: !word.contains('f'),
                is_passing: if word.contains('?') { None } else { Some(!word.contains('-')) },
                is_ejected: word.contains('e'),
                is_circuit_open: word.contains('o'),
                slow_start_tenths,
            }
        };
        text.split_whitespace().map(parse_word).collect()
    }

    /// Asserts which endpoints are selected for load balancing. `text` describes the candidate endpoints. `expected`
    /// lists the selected ones as `index:weight`, followed by `|` and the fallback endpoints; it starts with `!` in
    /// panic mode.
    #[track_caller]
    fn check(text: &str, expected: &str) {
        let Selection { chosen, reserve, is_panic, .. } = select(&candidates(text), 30);
        let chosen: Vec<String> = chosen.iter().map(|(index, weight)| format!("{index}:{weight}")).collect();
        let reserve: Vec<String> = reserve.iter().map(u32::to_string).collect();
        let panic = if is_panic { "!" } else { "" };
        let got = format!("{panic}{}|{}", chosen.join(" "), reserve.join(" "));
        assert_eq!(got, expected, "{text}");
    }

    #[test]
    fn healthy_endpoints_are_selected_with_their_weights() {
        check("", "|");
        check("+ +", "0:100 1:100|");
        check("+7 -5 +3", "0:7 2:3|");
        check("+ +0", "0:100|");
    }

    #[test]
    fn an_endpoint_is_not_selected_before_its_first_check() {
        check("? ?", "|");
        check("? + ?", "1:100|");
    }

    #[test]
    fn ejected_endpoints_and_open_circuits_are_excluded() {
        check("+ e +", "0:100 2:100|");
        check("+ o +", "0:100 2:100|");
    }

    #[test]
    fn below_the_panic_threshold_all_endpoints_are_used() {
        check("+ - -", "0:100|");
        check("+ - - -", "!0:100 1:100 2:100 3:100|");
        check("- -", "!0:100 1:100|");
        check("-", "!0:100|");
        // The threshold applies to weights: 10 of 100 is below it, 40 is not.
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
    fn open_circuits_do_not_trigger_panic_mode_and_stay_excluded_in_it() {
        check("o o o", "|");
        check("o o o +", "3:100|");
        check("o - - -", "!1:100 2:100 3:100|");
    }

    #[test]
    fn backups_are_used_only_when_too_few_primaries_are_available() {
        check("+ +b", "0:100|1");
        check("- +b", "1:100|");
        check("+ - - - +b", "0:100 4:100|");
        check("+ - +b", "0:100|2");
        check("- -b", "!0:100|");
        check("o +b", "1:100|");
        check("? +b", "1:100|");
    }

    #[test]
    fn the_local_zone_is_preferred_and_excess_traffic_spills_over() {
        check("+ +f", "0:100|1");
        check("+ +f +b", "0:100|1 2");
        check("- +f", "1:100|");
        check("+f +f", "0:100 1:100|");
        // 3 of 4 local endpoints take all traffic (75 % x 1.4 > 100 %); 2 of 4 take 70 %.
        check("+ + + - +f", "0:100 1:100 2:100|4");
        check("+ + - - +f", "0:350000 1:350000 4:300000|");
        check("+ + - - +f300 +f100", "0:350000 1:350000 4:225000 5:75000|");
    }

    #[test]
    fn slow_start_scales_the_weight_in_tenths() {
        check("+ +/1", "0:1000 1:100|");
        check("+7 +3/5", "0:70 1:15|");
        check("+/10 +/10", "0:100 1:100|");
    }

    #[test]
    fn a_connect_can_reach_every_passing_endpoint_exactly_once() {
        let states = ["+", "-", "?", "e", "o", "+b", "eb", "+f", "ef", "-e"];
        for (number, threshold) in (0..1_000).flat_map(|number| [(number, 0), (number, 50)]) {
            let text = [1, 10, 100].map(|digit| states[number / digit % 10]).join(" ");
            let Selection { chosen, reserve, ejected, is_panic } = select(&candidates(&text), threshold);
            let all = Vec::from_iter(chosen.iter().map(|one| one.0).chain(reserve).chain(ejected));
            for (index, one) in (0..).zip(candidates(&text)) {
                let passes = one.is_passing == Some(true) && !one.is_circuit_open;
                let count = all.iter().filter(|other| **other == index).count();
                assert!(
                    count == usize::from(passes) || is_panic && count == 1,
                    "{text}, {threshold}: {all:?}"
                );
            }
        }
    }
}
