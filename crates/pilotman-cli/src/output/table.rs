//! Formats locks and their holders as text tables or JSON.

use comfy_table::{Table, presets};
use pilotman::backend::{Holder, Inspection};
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr;

use super::events::{age, holders};
use super::holder::owner;
use super::layout::{self, wrap};
use crate::text::{escape, format_duration, printable};

/// Creates a table without borders, which suits both a terminal and a mail from cron.
pub(crate) fn with_header(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.iter().copied());
    table
}

/// Renders the table without outer padding.
pub(crate) fn render(table: &Table) -> String {
    table.lines().map(|line| line.trim().to_owned() + "\n").collect()
}

/// Which name of a lock to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Names {
    /// The name that the user gave the lock if it is known, else the physical name.
    Logical,
    Physical,
}

impl Names {
    pub(crate) fn of(self, lock: &Inspection) -> &str {
        lock.name.as_deref().filter(|_| self == Self::Logical).unwrap_or(&lock.physical)
    }

    /// Returns the name in full, because users pass it to other commands. Marks a physical name among logical ones.
    pub(crate) fn show(self, lock: &Inspection) -> String {
        let mark = if self == Self::Logical && lock.name.is_none() { " (physical)" } else { "" };
        escape(self.of(lock)) + mark
    }
}

/// A lock, and further lines about it.
pub(crate) type Shown<'a> = (&'a Inspection, Vec<String>);

/// Renders the locks as a table. If the terminal is too narrow, leaves out the empty columns, and if that is not
/// enough, renders a paragraph for each lock.
pub(crate) fn render_locks(locks: &[Shown<'_>], names: Names) -> String {
    let columns = layout::columns();
    let title = if names == Names::Physical { "PHYSICAL NAME" } else { "NAME" };
    let header = [title, "HELD BY", "AS", "SINCE", "REMAINING", "TOKEN", "WAITING"];
    let rows: Vec<_> = locks.iter().map(|(lock, _)| rows(lock, names)).collect();
    let table = |has_empty_columns: bool| {
        let has_content = |column: &usize| has_empty_columns || rows.iter().flatten().any(|row| row[*column].is_some());
        let shown: Vec<usize> = (0..header.len()).filter(has_content).collect();
        let mut table = with_header(&Vec::from_iter(shown.iter().map(|column| header[*column])));
        for row in rows.iter().flatten() {
            table.add_row(shown.iter().map(|column| row[*column].as_deref().unwrap_or("-")));
        }
        Some(render(&table)).filter(|page| page.lines().all(|line| line.width() <= columns))
    };
    let Some(mut page) = table(true).or_else(|| table(false)) else {
        return locks.iter().zip(&rows).map(|((_, notes), rows)| paragraph(rows, notes, columns)).collect();
    };
    for (lock, notes) in locks {
        let start = if locks.len() > 1 { names.show(lock) + ": " } else { String::new() };
        page.extend(notes.iter().map(|note| wrap(&start, note, 2, columns)));
    }
    page
}

/// The cells of a line of the table. `None` means unknown.
type Row = [Option<String>; 7];

/// Returns a row for each holder, or one for a free lock.
fn rows(lock: &Inspection, names: Names) -> Vec<Row> {
    let row = |holder: Option<&Holder>| {
        [
            Some(names.show(lock)),
            Some(holder.map_or("nobody".into(), |holder| printable(&owner(holder)))),
            holder.and_then(|holder| holder.primitive).map(str::to_owned),
            holder.and_then(age).map(format_duration),
            holder.and_then(|holder| holder.remaining).map(format_duration),
            holder.and_then(|holder| holder.token).or(lock.token).map(|token| token.to_string()),
            lock.waiters.map(|waiters| waiters.to_string()),
        ]
    };
    if lock.holders.is_empty() { vec![row(None)] } else { lock.holders.iter().map(Some).map(row).collect() }
}

/// Renders the rows of one lock below its name.
fn paragraph(rows: &[Row], notes: &[String], columns: usize) -> String {
    let mut page = format!("{}\n", rows[0][0].as_deref().unwrap_or_default());
    for (index, [_, holder, primitive, since, remaining, token, waiters]) in rows.iter().enumerate() {
        let details = [
            primitive.as_ref().map(|primitive| format!("as {primitive}")),
            since.as_ref().map(|since| format!("for {since}")),
            remaining.as_ref().map(|remaining| format!("{remaining} left")),
            token.as_ref().map(|token| format!("token {token}")),
            waiters.as_ref().filter(|_| index + 1 == rows.len()).map(|waiters| format!("{waiters} waiting")),
        ];
        let holder = holder.as_deref().unwrap_or_default();
        let details = Vec::from_iter(details.into_iter().flatten());
        let one_line = details.iter().fold(format!("  held by {holder}"), |line, detail| line + ", " + detail);
        page += &if one_line.width() <= columns {
            one_line + "\n"
        } else if details.is_empty() {
            wrap("  held by ", holder, 4, columns)
        } else {
            wrap("  held by ", holder, 4, columns) + &wrap("    ", &details.join(", "), 4, columns)
        };
    }
    page.extend(notes.iter().map(|note| wrap("  ", note, 4, columns)));
    page
}

/// Returns a lock as JSON.
pub(crate) fn json(inspection: &Inspection) -> Value {
    json!({
        "name": inspection.name,
        "physical": inspection.physical,
        "held": !inspection.holders.is_empty(),
        "holders": holders(inspection),
        "waiters": inspection.waiters,
        "token": inspection.token,
    })
}
