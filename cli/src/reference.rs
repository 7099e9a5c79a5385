//! Generates the reference pages of the manual, and fails if one is out of date. `UPDATE=1` rewrites them.
//!
//! This file has the shared helpers, and generates `docs/cli.md` from the clap command tree.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use clap::{Arg, Command};

use crate::args;

mod errors;
mod fields;
mod logs;

/// The marker line in a reference documentation page that separates the static text above it from the generated text
/// below it.
const MARKER: &str =
    "<!-- Generated below this line: UPDATE=1 cargo test --workspace --lib -- the_page_of -->\n";

/// Returns the path of a file in the repository.
fn repo_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Checks that a reference documentation page has the text `generated` below the marker line that starts its generated
/// section.
#[track_caller]
fn check_page(name: &str, generated: &str) {
    let written = fs::read_to_string(repo_path(name)).unwrap();
    let (head, _) = written.split_once(MARKER).unwrap_or_else(|| panic!("{name} lacks the line {MARKER}"));
    let page = format!("{head}{MARKER}\n{}\n", generated.trim());
    if std::env::var_os("UPDATE").is_some() {
        return fs::write(repo_path(name), page).unwrap();
    }
    let first_difference = page.lines().zip(written.lines()).find(|(expected, actual)| expected != actual);
    assert!(
        page == written,
        "{name} is out of date at {first_difference:?}: run `UPDATE=1 cargo test --workspace --lib -- the_page_of`"
    );
}

fn cli_page() -> String {
    let mut cli = args::command().disable_help_subcommand(true);
    cli.build();
    let mut text = String::new();
    write_command_table(&cli, &mut text);
    text.push_str("## Options of all commands\n\n");
    let global: Vec<&Arg> = cli.get_arguments().filter(|arg| arg.is_global_set()).collect();
    write_argument_table(&global, &mut text);
    if let Some(after) = cli.get_after_help() {
        write_after_help(&after.to_string(), &mut text);
    }
    for command in visible_subcommands(&cli) {
        write_command(command, "##", &mut text);
    }
    text
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set())
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or_else(|| command.get_name())
}

fn write_command(command: &Command, heading: &str, text: &mut String) {
    let _infallible = write!(text, "{heading} {}\n\n", full_name(command));
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string);
    let _infallible = write!(text, "{}\n\n", about.unwrap_or_default());
    if command.has_subcommands() {
        write_command_table(command, text);
    } else {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ").split_whitespace().collect::<Vec<_>>().join(" ");
        let _infallible = write!(text, "`{usage}`\n\n");
    }
    let own = |arg: &&Arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help";
    let own: Vec<&Arg> = command.get_arguments().filter(own).collect();
    if !own.is_empty() {
        write_argument_table(&own, text);
    }
    if let Some(after) = command.get_after_help() {
        write_after_help(&after.to_string(), text);
    }
    for command in visible_subcommands(command) {
        write_command(command, "###", text);
    }
}

fn write_command_table(command: &Command, text: &mut String) {
    text.push_str("| Command | Description |\n|---|---|\n");
    for command in visible_subcommands(command) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let name = full_name(command);
        let _infallible = writeln!(text, "| [{name}](#{}) | {} |", name.replace(' ', "-"), cell(&about));
    }
    text.push('\n');
}

fn write_argument_table(arguments: &[&Arg], text: &mut String) {
    text.push_str("| Argument | Description |\n|---|---|\n");
    for argument in arguments {
        let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string);
        let mut description = cell(&help.unwrap_or_default());
        for note in notes(argument) {
            description.push_str(if description.is_empty() { "" } else { "; " });
            description.push_str(&note);
        }
        let _infallible = writeln!(text, "| `{}` | {description} |", cell(&argument_syntax(argument)));
    }
    text.push('\n');
}

/// Formats a CLI argument for the reference manual, such as `-f, --file <FILE>`.
fn argument_syntax(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let flags: Vec<String> = short.into_iter().chain(long).collect();
    // clap displays an argument as its long or short flag followed by the value. Take only the value.
    let rendered = argument.to_string();
    let value = rendered.find(['<', '[', ' ', '=']).map_or("", |at| &rendered[at..]);
    format!("{}{value}", flags.join(", "))
}

/// Returns the notes that `--help` appends to an argument: possible values, default and environment variable.
fn notes(argument: &Arg) -> Vec<String> {
    let mut notes = Vec::new();
    if !argument.get_action().takes_values() {
        return notes;
    }
    let values = argument.get_possible_values();
    let values: Vec<String> = values
        .iter()
        .filter(|value| !value.is_hide_set())
        .map(|value| format!("`{}`", value.get_name()))
        .collect();
    if !values.is_empty() {
        notes.push(format!("one of {}", values.join(", ")));
    }
    let defaults: Vec<_> =
        argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if !defaults.is_empty() {
        notes.push(format!("default `{}`", defaults.join(",")));
    }
    if let Some(variable) = argument.get_env() {
        notes.push(format!("or `{}` in the environment", variable.to_string_lossy()));
    }
    notes
}

/// Formats text for a Markdown table cell: collapses whitespace and escapes `|`.
fn cell(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

/// Writes the text that follows a command's options in `--help` as Markdown code blocks. Descriptions of examples
/// become shell comments, so that the examples can be copied; other sections are unchanged.
fn write_after_help(after: &str, text: &mut String) {
    for part in after.split("\n\n") {
        let (title, lines) = part.split_once('\n').unwrap_or(("", part));
        let is_examples = title == "Examples:";
        if !is_examples && !title.is_empty() {
            let _infallible = write!(text, "{title}\n\n");
        }
        text.push_str(if is_examples { "```sh\n" } else { "```text\n" });
        for line in lines.lines().map(|line| line.strip_prefix("  ").unwrap_or(line)) {
            match line.split_once("  ") {
                Some((command, comment)) if is_examples => {
                    let comment = comment.trim_start().trim_start_matches("# ");
                    let _infallible = writeln!(text, "{command:<50} # {comment}");
                }
                _ => {
                    let _infallible = writeln!(text, "{line}");
                }
            }
        }
        text.push_str("```\n\n");
    }
}

#[test]
fn the_page_of_commands_matches_the_help_output() {
    check_page("docs/cli.md", &cli_page());
}
