//! Runs cases, shrinks those that fail, and reports them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

use tokio::time::Instant;

use super::{
    case::{self, Case, Values},
    catalog::Features,
    known,
    lab::{self, Budget, Lab},
    properties::{self, Finding, Property, bounds, change},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Requests,
    Change,
    Bounds,
}

pub(super) struct Search {
    /// Serves the cases that leave its nodes as they were.
    lab: Lab,
    shrink_time: Duration,
    cases: BTreeMap<Check, usize>,
    /// How many cases have shown each known failure.
    known: BTreeMap<&'static str, usize>,
    failures: BTreeMap<(Property, String), String>,
    /// The findings that a second run of their case did not show.
    unrepeated: Vec<String>,
}

impl Search {
    pub(super) fn new(shrink_time: Duration) -> Self {
        let (cases, known, failures, unrepeated) = Default::default();
        Self { lab: Lab::new(Budget::default()), shrink_time, cases, known, failures, unrepeated }
    }

    /// Returns whether the app has served, so that its combinations of features count as covered.
    pub(super) async fn run(&mut self, check: Check, features: &Features, seed: u64) -> bool {
        let mut tree = case::generate(features, seed);
        let name = format!("CASE={check:?}:{seed}:{features}");
        let Some(result) = self.check(check, &tree.current()).await else { return false };
        *self.cases.entry(check).or_default() += 1;
        let has_served = result.is_ok();
        let findings = result.unwrap_or_else(|finding| vec![finding]);
        let mut new = self.count_known(findings, features);
        new.retain(|finding| !self.failures.contains_key(&(finding.property, finding.symptom.clone())));
        let Some(first) = new.first() else { return has_served };
        let Some(mut finding) = self.repeat(check, &tree.current(), first).await else {
            let line =
                format!("not repeated: {:?}: {}: {}\n{name}", first.property, first.symptom, first.detail);
            eprintln!("{line}");
            self.unrepeated.push(line);
            return has_served;
        };
        let (deadline, mut minimal) = (Instant::now() + self.shrink_time, tree.current());
        let mut has_more = tree.simplify();
        while has_more && Instant::now() < deadline {
            has_more = match self.repeat(check, &tree.current(), &finding).await {
                Some(again) => {
                    (finding, minimal) = (again, tree.current());
                    tree.simplify()
                }
                None => tree.complicate() && tree.simplify(),
            };
        }
        let others: BTreeMap<_, _> =
            new[1..].iter().map(|other| ((other.property, &other.symptom), &other.detail)).collect();
        let others = others
            .iter()
            .map(|((property, symptom), detail)| format!("\nalso {property:?}: {symptom}: {detail}"));
        self.fail(&finding, format!("{}{name}{}", describe(check, &minimal), others.collect::<String>()));
        has_served
    }

    pub(super) fn lab(&mut self) -> &mut Lab {
        &mut self.lab
    }

    /// Returns the findings that are not known.
    pub(super) fn count_known(&mut self, mut findings: Vec<Finding>, features: &Features) -> Vec<Finding> {
        let mut names = BTreeSet::new();
        findings.retain(|finding| known::name_of(finding, features).map(|name| names.insert(name)).is_none());
        names.into_iter().for_each(|name| *self.known.entry(name).or_default() += 1);
        findings
    }

    pub(super) fn fail(&mut self, Finding { property, symptom, detail }: &Finding, case: String) {
        let report = format!("FAILED {property:?}: {symptom}\n{detail}\n{case}\n");
        eprintln!("{report}");
        self.failures.insert((*property, symptom.clone()), report);
    }

    pub(super) fn merge(mut self, other: Self) -> Self {
        self.cases.extend(other.cases);
        other.known.into_iter().for_each(|(name, count)| *self.known.entry(name).or_default() += count);
        self.failures.extend(other.failures);
        self.unrepeated.extend(other.unrepeated);
        self
    }

    /// Prints the totals, and panics if a failure is not known.
    pub(super) fn finish(self) {
        eprintln!(
            "cases: {:?}\nknown failures: {:#?}\nnot repeated: {}",
            self.cases,
            self.known,
            self.unrepeated.len()
        );
        let symptoms: Vec<_> = self.failures.keys().collect();
        assert!(symptoms.is_empty(), "these failures are described above: {symptoms:#?}");
    }

    /// Returns `None` if `validate` rejects the app.
    async fn check(&mut self, check: Check, case: &Case) -> Option<Result<Vec<Finding>, Finding>> {
        lab::validate(&case.features.draft()?, case.values).ok()?;
        Some(match check {
            Check::Requests => Box::pin(properties::check_requests(&mut self.lab, case)).await,
            Check::Change => Box::pin(change::check(&mut Lab::new(Budget::default()), case)).await,
            Check::Bounds => Box::pin(bounds::check(&mut Lab::new(bounds::BUDGET), case)).await,
        })
    }

    async fn repeat(&mut self, check: Check, case: &Case, wanted: &Finding) -> Option<Finding> {
        let findings = self.check(check, case).await?.unwrap_or_else(|finding| vec![finding]);
        findings
            .into_iter()
            .find(|finding| (finding.property, &finding.symptom) == (wanted.property, &wanted.symptom))
    }
}

fn describe(check: Check, case: &Case) -> String {
    let plan = properties::plan(case, case.features.clone());
    let Values { identity_header, network, other_name } = case.values;
    let mut text = format!("features: {}\n{}", case.features, plan.draft.text());
    if let Some((_, other)) = plan.other.filter(|_| check == Check::Requests) {
        text += &format!("\n{}", other.text().replace("$APP", other_name));
    }
    text = text.replace("$IDENTITY", identity_header).replace("$NETWORK", network).replace("$APP", "app");
    if check == Check::Bounds {
        return format!("{text}load: {:?}\n", case.load);
    }
    for (number, exchange) in case.script.iter().enumerate() {
        writeln!(text, "request {}: {exchange}", number + 1).unwrap();
    }
    if check == Check::Change { format!("{text}change: {:?}\n", case.change) } else { text }
}
