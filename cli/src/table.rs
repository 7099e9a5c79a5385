//! Renders text tables: aligned columns, two spaces apart, without borders.

use comfy_table::{Cell, CellAlignment, Color, ContentArrangement, presets};

use crate::{humanize::printable, output::Style};

/// One cell of a table. Numbers are aligned to the right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableCell {
    text: String,
    color: Option<Color>,
    is_numeric: bool,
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
pub(crate) fn render(style: Style, columns: Option<&[&str]>, rows: Vec<Vec<TableCell>>) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    // Disable comfy-table's own terminal detection: `output.rs` has already decided whether to use colour.
    table.force_no_tty();
    if style.color {
        table.enforce_styling();
    }
    if let Some(columns) = columns {
        let is_numeric =
            |index: usize| rows.first().is_some_and(|row: &Vec<TableCell>| row[index].is_numeric);
        table.set_header(
            columns.iter().enumerate().map(|(index, name)| aligned(Cell::new(*name), is_numeric(index))),
        );
    }
    for row in rows {
        table.add_row(row.into_iter().map(TableCell::into_cell));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let mut rendered = table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n");
    rendered.push('\n');
    rendered
}

pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

impl TableCell {
    fn into_cell(self) -> Cell {
        let cell = aligned(Cell::new(printable(&self.text)), self.is_numeric);
        match self.color {
            Some(color) => cell.fg(color),
            None => cell,
        }
    }
}

fn aligned(cell: Cell, is_numeric: bool) -> Cell {
    cell.set_alignment(if is_numeric { CellAlignment::Right } else { CellAlignment::Left })
}

fn state_color(state: &str) -> Option<Color> {
    match state {
        "serving" | "ready" | "healthy" | "completed" | "done" => Some(Color::Green),
        "down" | "critical" | "stopped" | "failed" | "rejected" | "unreachable" | "no quorum"
        | "rolled back" => Some(Color::Red),
        "degraded" | "overloaded" | "rolling out" | "rolling back" | "deleting" | "draining" | "cordoned"
        | "paused" | "progressing" | "terminating" | "awaiting promotion" => Some(Color::Yellow),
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
    fn colour_does_not_move_columns() {
        let rows = vec![vec![state("ready"), text("x")], vec![state("unreachable"), text("y")]];
        let table = render(Style { color: true, animate: false }, None, rows);
        let plain = table.replace("\x1b[38;5;10m", "").replace("\x1b[38;5;9m", "").replace("\x1b[39m", "");
        assert!(table.contains('\x1b'), "{table:?}");
        assert!(plain.starts_with("ready        x"), "{plain:?}");
    }
}
