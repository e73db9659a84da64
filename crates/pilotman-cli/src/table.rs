//! Formats locks and their holders as text tables or JSON.

use comfy_table::{Table, presets};
use pilotman::backend::Inspection;
use serde_json::{Value, json};

use crate::duration::format_duration;
use crate::events::{age, escape, holders, printable};
use crate::holder::owner;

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

/// Renders one line for each holder, and one for each free lock.
pub(crate) fn render_locks(inspections: &[Inspection]) -> String {
    let mut table = with_header(&["NAME", "HELD BY", "AS", "SINCE", "REMAINING", "TOKEN", "WAITING"]);
    for inspection in inspections {
        // Don't shorten a physical name: users pass it to other commands.
        let name = inspection.name.as_deref().map_or_else(|| escape(&inspection.physical), printable);
        let waiting = inspection.waiters.map_or("-".into(), |waiters| waiters.to_string());
        if inspection.holders.is_empty() {
            let token = inspection.token.map_or("-".into(), |token| token.to_string());
            table.add_row([name.as_str(), "nobody", "-", "-", "-", &token, &waiting]);
        }
        for holder in &inspection.holders {
            let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
            table.add_row([
                name.clone(),
                printable(&owner(holder)),
                holder.primitive.unwrap_or("-").into(),
                or_dash(age(holder).map(format_duration)),
                or_dash(holder.remaining.map(format_duration)),
                or_dash(holder.token.or(inspection.token).map(|token| token.to_string())),
                waiting.clone(),
            ]);
        }
    }
    render(&table)
}

/// Returns the name that the user gave the lock if it is known, else the physical name.
pub(crate) fn name(inspection: &Inspection) -> &str {
    inspection.name.as_deref().unwrap_or(&inspection.physical)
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
