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
    failures: BTreeSet<(Property, String)>,
}

struct Outcome {
    has_served: bool,
    findings: Vec<Finding>,
    /// The end of the nodes' logs, if there is a finding.
    logs: String,
}

impl Search {
    pub(super) fn new(shrink_time: Duration) -> Self {
        let (cases, failures) = Default::default();
        Self { lab: Lab::new(Budget::default()), shrink_time, cases, failures }
    }

    /// Returns whether the app has served, so that its combinations of features count as covered.
    pub(super) async fn run(&mut self, check: Check, features: &Features, seed: u64) -> bool {
        let mut tree = case::generate(features, seed);
        let name = format!("CASE={check:?}:{seed}:{features}");
        let Outcome { has_served, mut findings, logs } =
            self.check(check, &tree.current()).await.unwrap_or_else(|errors| panic!("{name}: {errors}"));
        *self.cases.entry(check).or_default() += 1;
        findings.retain(|finding| self.fail(finding));
        let Some(first) = findings.first() else { return has_served };
        // A race may never show again, so everything is printed before another run replaces it.
        eprintln!("{name}\n{}{logs}", describe(check, &tree.current()));
        match self.shrink(check, &mut *tree, first).await {
            Some((Finding { detail, .. }, case)) => {
                eprintln!(
                    "the simplest case with `{}`:\n{detail}\n{}",
                    first.symptom,
                    describe(check, &case)
                );
            }
            None => eprintln!("no simpler case has shown `{}`\n", first.symptom),
        }
        has_served
    }

    async fn shrink(
        &mut self,
        check: Check,
        tree: &mut dyn ValueTree<Value = Case>,
        finding: &Finding,
    ) -> Option<(Finding, Case)> {
        let (deadline, mut simplest) = (Instant::now() + self.shrink_time, None);
        let mut has_more = tree.simplify();
        while has_more && Instant::now() < deadline {
            let findings =
                self.check(check, &tree.current()).await.map(|run| run.findings).unwrap_or_default();
            has_more = match findings.into_iter().find(|other| kind(other) == kind(finding)) {
                Some(again) => {
                    simplest = Some((again, tree.current()));
                    tree.simplify()
                }
                None => tree.complicate() && tree.simplify(),
            };
        }
        simplest
    }

    pub(super) fn lab(&mut self) -> &mut Lab {
        &mut self.lab
    }

    /// Records a finding, and prints it if it is the first of its kind. Returns whether it is.
    pub(super) fn fail(&mut self, finding: &Finding) -> bool {
        let (Finding { property, symptom, detail }, is_first) =
            (finding, self.failures.insert(kind(finding)));
        if is_first {
            eprintln!("FAILED {property:?}: {symptom}\n{detail}");
        }
        is_first
    }

    /// Prints the totals, and panics if there was a finding.
    pub(super) fn finish(self) {
        eprintln!("cases: {:?}", self.cases);
        assert!(self.failures.is_empty(), "these failures are described above: {:#?}", self.failures);
    }

    /// The error says why the app is not valid.
    async fn check(&mut self, check: Check, case: &Case) -> Result<Outcome, String> {
        let draft =
            case.features.draft().ok_or("the features exclude each other, or set one field to two values")?;
        lab::validate(&draft, case.values)?;
        let lab = match check {
            Check::Requests => &mut self.lab,
            Check::Change => &mut Lab::new(Budget::default()),
            Check::Bounds => &mut Lab::new(bounds::BUDGET),
        };
        let result = match check {
            Check::Requests => Box::pin(properties::check_requests(lab, case)).await,
            Check::Change => Box::pin(change::check(lab, case)).await,
            Check::Bounds => Box::pin(bounds::check(lab, case)).await,
        };
        let (has_served, findings) = (result.is_ok(), result.unwrap_or_else(|finding| vec![finding]));
        let logs = if findings.is_empty() { String::new() } else { lab.logs() };
        Ok(Outcome { has_served, findings, logs })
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
