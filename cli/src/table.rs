//! Renders text tables: aligned columns, two spaces apart, without borders.

use console::{Alignment, measure_text_width, pad_str};

use crate::{humanize::printable, style::Style};

/// One cell of a table. Numbers are aligned to the right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableCell {
    text: String,
    color: Option<Color>,
    is_numeric: bool,
}

/// A colour, by its index in the 256-colour palette of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Color {
    Red = 9,
    Green = 10,
    Yellow = 11,
}

pub(crate) fn text(text: impl Into<String>) -> TableCell {
    TableCell { text: text.into(), color: None, is_numeric: false }
}

pub(crate) fn number(text: impl Into<String>) -> TableCell {
    TableCell { text: text.into(), color: None, is_numeric: true }
}

/// Returns a cell for the state of an app, node or rollout, coloured by severity.
pub(crate) fn state(state: &str) -> TableCell {
    // "down (unreachable for 3m12s)" gets the same colour as "down".
    let base_state = state.split_once(" (").map_or(state, |(base_state, _)| base_state);
    // In "rolled back, down" the last part is the current health.
    let base_state = base_state.rsplit(", ").next().unwrap_or(base_state);
    TableCell { text: or_dash(state), color: state_color(base_state), is_numeric: false }
}

/// Renders a table. `columns` is the header row; `None` omits it, for `--no-headers`.
pub(crate) fn render(style: Style, columns: Option<&[&str]>, mut rows: Vec<Vec<TableCell>>) -> String {
    if let Some(columns) = columns {
        let is_numeric = |index: usize| rows.first().is_some_and(|row| row[index].is_numeric);
        let header = columns
            .iter()
            .enumerate()
            .map(|(index, name)| TableCell { is_numeric: is_numeric(index), ..text(*name) });
        rows.insert(0, header.collect());
    }
    let mut widths = vec![1; rows.iter().map(Vec::len).max().unwrap_or(0)];
    for (index, cell) in rows.iter_mut().flat_map(|row| row.iter_mut().enumerate()) {
        cell.text = printable(&cell.text);
        widths[index] = widths[index].max(measure_text_width(&cell.text));
    }
    let line = |row: &Vec<TableCell>| {
        let cells: String = row.iter().zip(&widths).map(|(cell, width)| cell.render(*width, style)).collect();
        cells.trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n") + "\n"
}

pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

impl TableCell {
    /// Pads the cell to `width`, and appends the gap to the next column.
    fn render(&self, width: usize, style: Style) -> String {
        let alignment = if self.is_numeric { Alignment::Right } else { Alignment::Left };
        let text = pad_str(&self.text, width, alignment, None);
        match self.color.filter(|_| style.color) {
            Some(color) => format!("\x1b[38;5;{}m{text}  \x1b[39m", color as u8),
            None => format!("{text}  "),
        }
    }
}

fn state_color(state: &str) -> Option<Color> {
    match state {
        "serving" | "ready" | "healthy" | "completed" | "done" | "active" => Some(Color::Green),
        "down" | "critical" | "stopped" | "failed" | "rejected" | "unreachable" | "stalled" | "no quorum"
        | "failing" | "rolled back" | "failed but kept" => Some(Color::Red),
        "degraded" | "overloaded" | "rolling out" | "rolling back" | "deleting" | "draining" | "cordoned"
        | "paused" | "progressing" | "terminating" | "awaiting promotion" | "queued" => Some(Color::Yellow),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_lines_have_no_trailing_spaces() {
        let rows = vec![
            vec![text("web"), number("12"), state("serving")],
            vec![text("mail-relay"), number("7"), state("")],
        ];
        let table = render(Style::PLAIN, Some(&["APP", "VERSION", "STATE"]), rows);
        assert_eq!(
            table,
            "APP         VERSION  STATE\nweb              12  serving\nmail-relay        7  -\n"
        );
    }

    #[test]
    fn a_column_is_as_wide_as_its_text_on_a_terminal() {
        let rows = vec![vec![text("日本"), text(""), text("x")], vec![text("é\n"), text(""), text("y")]];
        assert_eq!(render(Style::PLAIN, None, rows), "日本     x\né\u{fffd}       y\n");
    }

    #[test]
    fn colour_does_not_move_columns() {
        let rows = vec![vec![state("ready"), text("x")], vec![state("unreachable"), text("y")]];
        let table = render(Style { color: true, animate: false }, None, rows);
        let plain = table.replace("\x1b[38;5;10m", "").replace("\x1b[38;5;9m", "").replace("\x1b[39m", "");
        assert!(table.contains('\x1b'), "{table:?}");
        assert!(plain.starts_with("ready        x"), "{plain:?}");
    }
}
