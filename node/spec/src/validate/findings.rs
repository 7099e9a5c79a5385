//! Collects validation errors, and provides the range checks that many fields share.

use std::{fmt::Display, ops::RangeInclusive, time::Duration};

use super::Violation;
use crate::{
    diagnostic::{OUT_OF_RANGE, WRONG_VALUE},
    units::{format_duration, format_size},
};

#[derive(Default)]
pub(crate) struct Findings(Vec<Violation>);

/// A handle to the most recently added validation error, for attaching a help text.
pub(super) struct ViolationBuilder<'a>(&'a mut Violation);

impl ViolationBuilder<'_> {
    pub(super) fn help(self, help: &str) {
        self.0.help = Some(help.to_owned());
    }
}

impl Findings {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, violation: Violation) {
        self.0.push(violation);
    }

    pub(super) fn add(
        &mut self,
        path: &str,
        code: &'static str,
        message: impl Into<String>,
    ) -> ViolationBuilder<'_> {
        self.0.push(Violation { path: path.to_owned(), code, message: message.into(), help: None });
        ViolationBuilder(self.0.last_mut().expect("a violation was just pushed"))
    }

    /// Runs app-level validation on the settings of a route or pool, and prepends `prefix` to the field path of each
    /// error. Errors already reported for the app-level settings are not repeated.
    pub(super) fn nested(&mut self, prefix: &str, check: impl FnOnce(&mut Findings)) {
        let mut inner = Findings::default();
        check(&mut inner);
        inner.0.retain(|violation| !self.0.contains(violation));
        let prefixed =
            |violation: Violation| Violation { path: format!("{prefix}{}", violation.path), ..violation };
        self.0.extend(inner.0.into_iter().map(prefixed));
    }

    pub(super) fn check_range<N: PartialOrd + Display>(
        &mut self,
        path: &str,
        value: N,
        range: RangeInclusive<N>,
    ) {
        if !range.contains(&value) {
            let (min, max) = range.into_inner();
            self.add(path, OUT_OF_RANGE, format!("`{path}` must be from {min} to {max}, not {value}"));
        }
    }

    pub(super) fn check_duration(&mut self, path: &str, value: Duration, range: RangeInclusive<Duration>) {
        if !range.contains(&value) {
            let (min, max) = (format_duration(*range.start()), format_duration(*range.end()));
            let message = format!("`{path}` must be from {min} to {max}, not {}", format_duration(value));
            self.add(path, OUT_OF_RANGE, message);
        } else {
            self.check_whole_millis(path, value);
        }
    }

    pub(super) fn check_duration_or_off(&mut self, path: &str, value: Duration, max: Duration) {
        let min = Duration::from_millis(1);
        if !value.is_zero() && !(min..=max).contains(&value) {
            let (max, value) = (format_duration(max), format_duration(value));
            let message = format!("`{path}` must be from 1ms to {max}, or \"0s\" for off, not {value}");
            self.add(path, OUT_OF_RANGE, message);
        } else {
            self.check_whole_millis(path, value);
        }
    }

    /// Checks that a duration is a whole number of milliseconds, the precision that the cluster stores and sends.
    fn check_whole_millis(&mut self, path: &str, value: Duration) {
        if !value.subsec_nanos().is_multiple_of(1_000_000) {
            let message = format!("`{path}` must be whole milliseconds, not {}", format_duration(value));
            self.add(path, WRONG_VALUE, message);
        }
    }
}

impl From<Findings> for Vec<Violation> {
    fn from(findings: Findings) -> Self {
        findings.0
    }
}

/// The type of a setting that can declare a `range`.
pub(crate) trait Bounded<Bound = Self> {
    fn check(self, range: RangeInclusive<Bound>, path: &str, findings: &mut Findings);
}

impl Bounded for u16 {
    fn check(self, range: RangeInclusive<u16>, path: &str, findings: &mut Findings) {
        findings.check_range(path, self, range);
    }
}

impl Bounded for u32 {
    fn check(self, range: RangeInclusive<u32>, path: &str, findings: &mut Findings) {
        findings.check_range(path, self, range);
    }
}

impl Bounded for u64 {
    fn check(self, range: RangeInclusive<u64>, path: &str, findings: &mut Findings) {
        if !range.contains(&self) {
            let [min, max, size] = [*range.start(), *range.end(), self].map(format_size);
            findings.add(path, OUT_OF_RANGE, format!("`{path}` must be from {min} to {max}, not {size}"));
        }
    }
}

impl Bounded for Duration {
    fn check(self, range: RangeInclusive<Duration>, path: &str, findings: &mut Findings) {
        match range.start().is_zero() {
            true => findings.check_duration_or_off(path, self, *range.end()),
            false => findings.check_duration(path, self, range),
        }
    }
}

impl<T: Bounded> Bounded<T> for Option<T> {
    fn check(self, range: RangeInclusive<T>, path: &str, findings: &mut Findings) {
        if let Some(value) = self {
            value.check(range, path, findings);
        }
    }
}
