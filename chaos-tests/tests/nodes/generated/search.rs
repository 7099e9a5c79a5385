//! Runs cases, shrinks those that fail, and reports them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

use proptest::strategy::ValueTree;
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
    failures: BTreeSet<(Property, String)>,
    /// The number of findings that a second run of their case did not show.
    unrepeated: usize,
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
        let result =
            self.check(check, &tree.current()).await.unwrap_or_else(|errors| panic!("{name}: {errors}"));
        *self.cases.entry(check).or_default() += 1;
        let has_served = result.is_ok();
        let mut new = self.count_known(result.unwrap_or_else(|finding| vec![finding]), features);
        let mut kinds = self.failures.clone();
        new.retain(|finding| kinds.insert(kind(finding)));
        if new.is_empty() {
            return has_served;
        }
        let again: Vec<_> = self.new_findings(check, &tree.current()).await.iter().map(kind).collect();
        for Finding { property, symptom, detail, .. } in
            new.extract_if(.., |finding| !again.contains(&kind(finding)))
        {
            eprintln!("not repeated: {property:?}: {symptom}: {detail}\n{name}");
            self.unrepeated += 1;
        }
        let Some((first, others)) = new.split_first() else { return has_served };
        let (finding, minimal) = self.shrink(check, &mut *tree, first.clone()).await;
        self.fail(&finding, format!("{}{name}", describe(check, &minimal)));
        others.iter().for_each(|other| self.fail(other, format!("in the same case, not shrunk: {name}")));
        has_served
    }

    async fn shrink(
        &mut self,
        check: Check,
        tree: &mut dyn ValueTree<Value = Case>,
        mut finding: Finding,
    ) -> (Finding, Case) {
        let (deadline, mut minimal) = (Instant::now() + self.shrink_time, tree.current());
        let mut has_more = tree.simplify();
        while has_more && Instant::now() < deadline {
            let findings = self.new_findings(check, &tree.current()).await;
            has_more = match findings.into_iter().find(|other| kind(other) == kind(&finding)) {
                Some(again) => {
                    (finding, minimal) = (again, tree.current());
                    tree.simplify()
                }
                None => tree.complicate() && tree.simplify(),
            };
        }
        (finding, minimal)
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

    pub(super) fn fail(&mut self, finding: &Finding, case: String) {
        let Finding { property, symptom, detail, .. } = finding;
        eprintln!("FAILED {property:?}: {symptom}\n{detail}\n{case}\n");
        self.failures.insert(kind(finding));
    }

    pub(super) fn merge(mut self, other: Self) -> Self {
        self.cases.extend(other.cases);
        other.known.into_iter().for_each(|(name, count)| *self.known.entry(name).or_default() += count);
        self.failures.extend(other.failures);
        self.unrepeated += other.unrepeated;
        self
    }

    /// Prints the totals, and panics if a failure is not known.
    pub(super) fn finish(self) {
        eprintln!(
            "cases: {:?}\nknown failures: {:#?}\nnot repeated: {}",
            self.cases, self.known, self.unrepeated
        );
        assert!(self.failures.is_empty(), "these failures are described above: {:#?}", self.failures);
    }

    /// The outer error says why the app is not valid.
    async fn check(&mut self, check: Check, case: &Case) -> Result<Result<Vec<Finding>, Finding>, String> {
        let draft =
            case.features.draft().ok_or("the features exclude each other, or set one field to two values")?;
        lab::validate(&draft, case.values)?;
        Ok(match check {
            Check::Requests => Box::pin(properties::check_requests(&mut self.lab, case)).await,
            Check::Change => Box::pin(change::check(&mut Lab::new(Budget::default()), case)).await,
            Check::Bounds => Box::pin(bounds::check(&mut Lab::new(bounds::BUDGET), case)).await,
        })
    }

    async fn new_findings(&mut self, check: Check, case: &Case) -> Vec<Finding> {
        let result = self.check(check, case).await.unwrap_or(Ok(Vec::new()));
        let mut findings = result.unwrap_or_else(|finding| vec![finding]);
        findings.retain(|finding| known::name_of(finding, &case.features).is_none());
        findings
    }
}

fn kind(finding: &Finding) -> (Property, String) {
    (finding.property, finding.symptom.clone())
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
