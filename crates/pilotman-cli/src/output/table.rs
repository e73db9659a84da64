//! Formats locks and their holders as text tables or JSON.

use std::time::SystemTime;

use pilotman::backend::{Holder, Inspection};
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr;

use super::columns::Columns;
use super::events::holders;
use super::layout::{self, wrap};
use super::print_parts;
use crate::exit::Failure;
use crate::text::{escape, format_duration};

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
pub(crate) type Shown<'a> = (&'a Inspection, &'a [String]);

/// Prints the locks as a table. If the terminal is too narrow, leaves out the empty columns, and if that is not enough,
/// prints a paragraph for each lock.
///
/// There may be millions, so this measures their rows and then makes them again, instead of keeping them.
pub(crate) fn print_locks<'a>(
    locks: impl Iterator<Item = Shown<'a>> + Clone,
    names: Names,
    describe: fn(&Holder) -> String,
) -> Result<(), Failure> {
    let (room, now) = (layout::columns(), SystemTime::now());
    let title = if names == Names::Physical { "PHYSICAL NAME" } else { "NAME" };
    let header = [title, "HELD BY", "AS", "SINCE", "REMAINING", "TOKEN", "WAITING"];
    let all_rows = || locks.clone().flat_map(|(lock, _)| rows(lock, names, describe, now));

    let mut columns = Columns::default();
    columns.fit(header);
    let mut has_content = [false; COLUMNS];
    for row in all_rows() {
        columns.fit(cells(&row));
        has_content.iter_mut().zip(&row).for_each(|(has_content, cell)| *has_content |= cell.is_some());
    }

    let fits = |is_shown: &[bool; COLUMNS]| columns.only(|column| is_shown[column]).width() <= room;
    let Some(is_shown) = [[true; COLUMNS], has_content].into_iter().find(fits) else {
        return print_parts(locks.map(|(lock, notes)| paragraph(&rows(lock, names, describe, now), notes, room)));
    };
    let columns = columns.only(|column| is_shown[column]);
    let line = |row: [&str; COLUMNS]| {
        columns.line(row.into_iter().zip(is_shown).filter_map(|(cell, is_shown)| is_shown.then_some(cell)))
    };
    let first_name = locks.clone().next().map(|(lock, _)| names.of(lock));
    let has_one_name = locks.clone().all(|(lock, _)| Some(names.of(lock)) == first_name);
    let notes = locks.clone().flat_map(|(lock, notes)| {
        notes.iter().map(move |note| {
            let start = if has_one_name { String::new() } else { names.show(lock) + ": " };
            wrap(&start, note, 2, room)
        })
    });
    print_parts([line(header)].into_iter().chain(all_rows().map(|row| line(cells(&row)))).chain(notes))
}

const COLUMNS: usize = 7;

/// The cells of a line of the table. `None` means unknown.
type Row = [Option<String>; COLUMNS];

fn cells(row: &Row) -> [&str; COLUMNS] {
    row.each_ref().map(|cell| cell.as_deref().unwrap_or("-"))
}

/// Returns a row for each holder, or one for a free lock.
fn rows(lock: &Inspection, names: Names, describe: fn(&Holder) -> String, now: SystemTime) -> Vec<Row> {
    let row = |holder: Option<&Holder>| {
        [
            Some(names.show(lock)),
            Some(holder.map_or("nobody".into(), describe)),
            holder.and_then(|holder| holder.primitive).map(str::to_owned),
            holder.and_then(|holder| now.duration_since(holder.since?).ok()).map(format_duration),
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
