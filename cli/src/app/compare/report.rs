//! Groups differences by route, and renders them as a table or as JSON.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    difference::{Aspect, Difference},
    requests::Skipped,
};
use crate::{
    humanize::plural,
    style::Style,
    table::{self, number, text},
};

/// Longer values are cut in the table; JSON has them in full.
const VALUE_CHARS_MAX: usize = 48;

#[derive(Debug)]
pub(super) struct Report {
    routes: BTreeMap<String, RouteReport>,
    skipped: Skipped,
}

#[derive(Debug, Default)]
struct RouteReport {
    compared: usize,
    different: usize,
    groups: Vec<Group>,
}

/// The requests of a route that differ in the same way, with the first of them as an example.
#[derive(Debug)]
struct Group {
    difference: Difference,
    example: String,
    requests: usize,
}

impl Report {
    pub(super) fn new(skipped: Skipped) -> Self {
        Self { routes: BTreeMap::new(), skipped }
    }

    pub(super) fn add(&mut self, route: String, request: String, differences: Vec<Difference>) {
        let route = self.routes.entry(route).or_default();
        route.compared += 1;
        route.different += usize::from(!differences.is_empty());
        for difference in differences {
            match route.groups.iter_mut().find(|group| is_alike(&group.difference, &difference)) {
                Some(group) => group.requests += 1,
                None => route.groups.push(Group { difference, example: request.clone(), requests: 1 }),
            }
        }
    }

    pub(super) fn compared(&self) -> usize {
        self.routes.values().map(|route| route.compared).sum()
    }

    pub(super) fn different(&self) -> usize {
        self.routes.values().map(|route| route.different).sum()
    }

    pub(super) fn document(&self) -> Value {
        let group = |Group { difference: Difference { aspect, old, new }, example, requests }: &Group| json!({ "in": aspect.to_string(), "old": old, "new": new, "requests": requests, "example": example });
        let route = |(name, RouteReport { compared, different, groups }): (&String, &RouteReport)| {
            let differences: Value = groups.iter().map(group).collect();
            json!({ "name": name, "compared": compared, "different": different, "differences": differences })
        };
        let Skipped { unsafe_method, repeated, unreadable } = self.skipped;
        json!({
            "compared": self.compared(),
            "different": self.different(),
            "skipped": { "unsafeMethod": unsafe_method, "repeated": repeated, "unreadable": unreadable },
            "routes": self.routes.iter().map(route).collect::<Value>(),
        })
    }

    pub(super) fn render(&self, has_headers: bool, style: Style) -> String {
        const COLUMNS: &[&str] = &["ROUTE", "REQUESTS", "DIFFERENCE", "OLD", "NEW", "EXAMPLE"];
        let mut rows = Vec::new();
        for (name, route) in &self.routes {
            rows.extend(route.groups.iter().map(|Group { difference, example, requests }| {
                vec![
                    text(name),
                    number(format!("{requests}/{}", route.compared)),
                    text(difference.aspect.to_string()),
                    text(shorten(difference.old.as_deref())),
                    text(shorten(difference.new.as_deref())),
                    text(example),
                ]
            }));
        }
        match rows.is_empty() {
            true => self.summary(),
            false => table::render(style, has_headers.then_some(COLUMNS), rows) + "\n" + &self.summary(),
        }
    }

    fn summary(&self) -> String {
        let (requests, routes) = (plural(self.compared(), "request"), plural(self.routes.len(), "route"));
        let Skipped { unsafe_method, repeated, unreadable } = self.skipped;
        let skipped: Vec<_> =
            [(unsafe_method, "with an unsafe method"), (repeated, "repeated"), (unreadable, "unreadable")]
                .into_iter()
                .filter(|(lines, _)| *lines > 0)
                .map(|(lines, reason)| format!("{lines} {reason}"))
                .collect();
        let summary = format!("Compared {requests} on {routes}: {} different.\n", self.different());
        if skipped.is_empty() {
            summary
        } else {
            format!("{summary}Skipped lines: {}.\n", skipped.join(", "))
        }
    }
}

/// Values such as a body or a `Location` differ from URL to URL, but each pair of statuses is a finding of its own.
fn is_alike(one: &Difference, other: &Difference) -> bool {
    let presence = |difference: &Difference| (difference.old.is_some(), difference.new.is_some());
    one == other
        || one.aspect == other.aspect && one.aspect != Aspect::Status && presence(one) == presence(other)
}

fn shorten(value: Option<&str>) -> String {
    match value {
        None => "-".to_owned(),
        Some("") => "(empty)".to_owned(),
        Some(value) if value.chars().count() <= VALUE_CHARS_MAX => value.to_owned(),
        Some(value) => value.chars().take(VALUE_CHARS_MAX - 1).chain(['…']).collect(),
    }
}
