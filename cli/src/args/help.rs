//! The top-level `--help`, which lists the commands in groups. clap itself has only one heading for subcommands.

use std::fmt::Write as _;

use clap::{Command, builder::StyledStr};

/// The groups in which `--help` lists the subcommands, each with its heading and its subcommand names.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Apps and traffic", &["app", "rollout", "sync", "target", "domain", "ban", "cache", "balancer"]),
    ("Monitoring", &["status", "dashboard", "top", "logs", "tap", "events", "check", "bench", "debug"]),
    ("Clusters", &["cluster", "node"]),
    ("Security and access", &["cert", "secret", "team", "audit", "context", "whoami"]),
    ("One machine", &["dev", "proxy"]),
    ("Help", &["explain", "completion", "man", "version"]),
];

/// Replaces the flat list of subcommands in the help of `root` with [`GROUPS`].
///
/// The groups stay in one `Commands:` section without blank lines, because scripts find the subcommands there.
pub(super) fn group_commands(root: Command) -> Command {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    let _infallible = writeln!(template, "\n{header}Commands:{header:#}");
    for (heading, names) in GROUPS {
        let _infallible = writeln!(template, " {header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().cloned().unwrap_or_default());
            let _infallible = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    let _infallible = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = crate::args::command();
        for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
            let groups = GROUPS.iter().filter(|(_, names)| names.contains(&command.get_name()));
            assert_eq!(groups.count(), 1, "add `{}` to one of GROUPS", command.get_name());
        }
    }
}
