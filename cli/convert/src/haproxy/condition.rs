//! Conditions as Boolean formulas, and their simplification by what is already known about a request.

use std::ops::{Not, RangeInclusive};

use ipnet::IpNet;

use super::pattern::{Pattern, Subject};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Constant(bool),
    Test(Test),
    /// Only tests are negated.
    Not(Test),
    All(Vec<Condition>),
    Any(Vec<Condition>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Test {
    /// Any of the patterns matches.
    Text(Subject, Vec<Pattern>),
    Source(Vec<IpNet>),
    Tls,
    Port(Vec<RangeInclusive<u64>>),
    Status(Vec<RangeInclusive<u64>>),
    ClientHello,
    /// The request has the password of a user of this `userlist`.
    Authenticated(String),
    /// A stick-table counter of the client's address, such as `http_req_rate`, is above the limit.
    Exceeds {
        counter: String,
        table: Option<String>,
        limit: u64,
    },
    /// An ACL that cannot be converted, with the reason.
    Unknown(String),
}

/// Conditions whose value is known on one way through the rules.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts(Vec<(Condition, bool)>);

impl Condition {
    pub(super) const ALWAYS: Self = Self::Constant(true);
    pub(super) const NEVER: Self = Self::Constant(false);

    pub(super) fn unknown(reason: impl Into<String>) -> Self {
        Self::Test(Test::Unknown(reason.into()))
    }

    pub(super) fn any(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut merged: Vec<Self> = Vec::new();
        for part in
            parts.into_iter().flat_map(|part| if let Self::Any(inner) = part { inner } else { vec![part] })
        {
            match part {
                Self::ALWAYS => return Self::ALWAYS,
                Self::NEVER => {}
                part if merged.iter_mut().any(|earlier| earlier.absorb(&part)) => {}
                part => merged.push(part),
            }
        }
        if merged.len() > 1 { Self::Any(merged) } else { merged.pop().unwrap_or(Self::NEVER) }
    }

    pub(super) fn all(parts: impl IntoIterator<Item = Self>) -> Self {
        !Self::any(parts.into_iter().map(Not::not))
    }

    /// Makes this the disjunction of both, if that is a single test.
    fn absorb(&mut self, other: &Self) -> bool {
        match (self, other) {
            (own, other) if own == other => {}
            (Self::Test(Test::Source(own)), Self::Test(Test::Source(other))) => own.extend(other),
            (Self::Test(Test::Text(subject, own)), Self::Test(Test::Text(same, other)))
                if subject == same =>
            {
                own.extend(other.iter().cloned());
            }
            _ => return false,
        }
        true
    }

    pub(super) fn conjuncts(&self) -> &[Self] {
        match self {
            Self::All(parts) => parts,
            Self::Constant(true) => &[],
            Self::Constant(false) | Self::Test(_) | Self::Not(_) | Self::Any(_) => std::slice::from_ref(self),
        }
    }

    pub(super) fn tests(&self) -> Vec<&Test> {
        match self {
            Self::Constant(_) => Vec::new(),
            Self::Test(test) | Self::Not(test) => vec![test],
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::tests).collect(),
        }
    }

    /// Replaces the tests for which `replacement` returns a condition.
    pub(super) fn replace(&self, replacement: &impl Fn(&Test) -> Option<Self>) -> Self {
        self.map(&|literal| match literal {
            Self::Test(test) => replacement(test),
            Self::Not(test) => replacement(test).map(Not::not),
            Self::Constant(_) | Self::All(_) | Self::Any(_) => None,
        })
    }

    /// Returns a condition without unknown tests that holds whenever this one may hold.
    pub(super) fn widened(&self) -> Self {
        self.map(&|part| {
            matches!(part, Self::Test(Test::Unknown(_)) | Self::Not(Test::Unknown(_))).then_some(Self::ALWAYS)
        })
    }

    pub(super) fn unknown_reason(&self) -> Option<&str> {
        self.tests()
            .into_iter()
            .find_map(|test| if let Test::Unknown(reason) = test { Some(&**reason) } else { None })
    }

    fn map(&self, replacement: &impl Fn(&Self) -> Option<Self>) -> Self {
        replacement(self).unwrap_or_else(|| match self {
            Self::All(parts) => Self::all(parts.iter().map(|part| part.map(replacement))),
            Self::Any(parts) => Self::any(parts.iter().map(|part| part.map(replacement))),
            Self::Constant(_) | Self::Test(_) | Self::Not(_) => self.clone(),
        })
    }
}

impl Not for Condition {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::Constant(value) => Self::Constant(!value),
            Self::Test(test) => Self::Not(test),
            Self::Not(test) => Self::Test(test),
            Self::All(parts) => Self::Any(parts.into_iter().map(Not::not).collect()),
            Self::Any(parts) => Self::All(parts.into_iter().map(Not::not).collect()),
        }
    }
}

impl Facts {
    pub(super) fn assume(&mut self, condition: Condition) {
        match condition {
            Condition::All(parts) => parts.into_iter().for_each(|part| self.assume(part)),
            Condition::Not(test) => self.0.push((Condition::Test(test), false)),
            Condition::Any(_) => self.0.extend([(!condition.clone(), false), (condition, true)]),
            Condition::Test(_) => self.0.push((condition, true)),
            Condition::Constant(_) => {}
        }
    }

    pub(super) fn simplify(&self, condition: &Condition) -> Condition {
        condition.map(&|part| {
            let value = match part {
                Condition::Not(test) => self.value(&Condition::Test(test.clone())).map(Not::not),
                _ => self.value(part),
            };
            value.map(Condition::Constant)
        })
    }

    fn value(&self, condition: &Condition) -> Option<bool> {
        self.0.iter().find_map(|(known, value)| match (known, condition) {
            _ if known == condition => Some(*value),
            (Condition::Test(Test::Text(subject, known)), Condition::Test(Test::Text(same, asked)))
                if subject == same =>
            {
                let covers = |wide: &[Pattern], narrow: &[Pattern]| {
                    narrow.iter().all(|narrow| wide.iter().any(|wide| wide.covers(narrow)))
                };
                let is_disjoint =
                    || known.iter().all(|known| asked.iter().all(|asked| known.excludes(asked)));
                match value {
                    true if covers(asked, known) => Some(true),
                    true => (subject.is_single_valued() && is_disjoint()).then_some(false),
                    false => covers(known, asked).then_some(false),
                }
            }
            _ => None,
        })
    }
}
