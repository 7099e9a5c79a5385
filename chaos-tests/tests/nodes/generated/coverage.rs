//! Chooses sets of features until every valid pair or triple has been in one of them: a greedy covering array.

use std::collections::BTreeSet;

use flotilla_chaos_tests::simulation::random::Random;

use super::catalog::{FEATURES, Features};

/// Positions in [`FEATURES`], in ascending order.
type Combination = Vec<usize>;

pub(super) struct Coverage {
    strength: usize,
    /// Whether two features may be in one app.
    is_compatible: Vec<Vec<bool>>,
    uncovered: BTreeSet<Combination>,
    pub total: usize,
    is_valid: Box<dyn Fn(&Features) -> bool>,
}

impl Coverage {
    pub(super) fn new(strength: usize, is_valid: impl Fn(&Features) -> bool + 'static) -> Self {
        let all: Vec<usize> = (0..FEATURES.len()).collect();
        let mut is_compatible = vec![vec![false; all.len()]; all.len()];
        for pair in combinations(&all, 2).into_iter().filter(|pair| is_valid(&features(pair))) {
            (is_compatible[pair[0]][pair[1]], is_compatible[pair[1]][pair[0]]) = (true, true);
        }
        let is_possible = |members: &Combination| {
            combinations(members, 2).iter().all(|pair| is_compatible[pair[0]][pair[1]])
        };
        let uncovered: BTreeSet<_> = combinations(&all, strength).into_iter().filter(is_possible).collect();
        Self { strength, is_compatible, total: uncovered.len(), uncovered, is_valid: Box::new(is_valid) }
    }

    pub(super) fn covered(&self) -> usize {
        self.total - self.uncovered.len()
    }

    /// Returns a valid set of about `size` features that covers as much as it can, or `None` if all is covered.
    pub(super) fn next(&mut self, size: usize, random: &Random) -> Option<Features> {
        let mut chosen = loop {
            let position = random.next().checked_rem(self.uncovered.len() as u64)?;
            let first = self.uncovered.iter().nth(usize::try_from(position).unwrap())?.clone();
            if (self.is_valid)(&features(&first)) {
                break members(&features(&first));
            }
            self.uncovered.remove(&first);
            self.total -= 1;
        };
        let mut candidates: Vec<usize> = (0..FEATURES.len()).collect();
        while chosen.len() < size {
            candidates.retain(|candidate| chosen.iter().all(|other| self.is_compatible[*candidate][*other]));
            let partners = combinations(&chosen, self.strength - 1);
            let gain = |candidate: usize| {
                let joined = |partner: &Combination| {
                    Vec::from_iter(partner.iter().copied().chain([candidate]).collect::<BTreeSet<_>>())
                };
                partners.iter().filter(|partner| self.uncovered.contains(&joined(partner))).count()
            };
            candidates.sort_by_cached_key(|candidate| (gain(*candidate), random.next()));
            let Some(best) = candidates.pop() else { break };
            let extended = features(&chosen).with(&FEATURES[best]);
            if (self.is_valid)(&extended) {
                chosen = members(&extended);
            }
        }
        Some(features(&chosen))
    }

    pub(super) fn record(&mut self, tested: &Features) {
        for combination in combinations(&members(tested), self.strength) {
            self.uncovered.remove(&combination);
        }
    }
}

fn features(members: &[usize]) -> Features {
    members.iter().fold(Features::default(), |features, member| features.with(&FEATURES[*member]))
}

fn members(features: &Features) -> Combination {
    (0..FEATURES.len()).filter(|member| features.contains(&FEATURES[*member].name)).collect()
}

fn combinations(items: &[usize], size: usize) -> Vec<Combination> {
    if size == 0 {
        return vec![Vec::new()];
    }
    let ending_at = |last| {
        combinations(&items[..last], size - 1)
            .into_iter()
            .map(move |start| [start, vec![items[last]]].concat())
    };
    (0..items.len()).flat_map(ending_at).collect()
}

#[test]
fn every_valid_combination_is_in_a_chosen_set() {
    let mut coverage = Coverage::new(2, |features| features.draft().is_some());
    let (random, mut sets) = (Random::new(0), Vec::new());
    while let Some(features) = coverage.next(16, &random) {
        coverage.record(&features);
        sets.push(members(&features));
    }
    for pair in combinations(&Vec::from_iter(0..FEATURES.len()), 2) {
        let is_covered = sets.iter().any(|set| pair.iter().all(|member| set.contains(member)));
        assert_eq!(is_covered, features(&pair).draft().is_some(), "{}", features(&pair));
    }
}
