//! Formats figures as Markdown tables.

use anyhow::{Context, Result, bail};

use super::budgets::{Budget, Budgets};
use super::figures::{BARE, Figure, Figures, PILOTMAN, Row};

const HEADER: [&str; 6] = ["", PILOTMAN, BARE, "other", "ratio", "goal"];
const MISSED: &str = ", **missed**";

/// Returns a table for each group of budgets, with the rows that have run.
pub(super) fn all(budgets: &Budgets, figures: &Figures) -> String {
    let section = |(name, budgets): (&String, &Vec<Budget>)| {
        let lines: Vec<_> =
            budgets.iter().filter_map(|budget| Some(line(budget, figures.row(budget.row())?))).collect();
        (!lines.is_empty()).then(|| format!("\n## {name}\n\n{}", table(HEADER, &lines)))
    };
    budgets.0.iter().filter_map(section).collect()
}

/// Returns a block of the documentation.
pub(super) fn block(name: &str, budgets: &Budgets, figures: &Figures) -> Result<String> {
    let recorded = |budget: &Budget| {
        let row = figures.row(budget.row()).filter(|row| budget.find(row).is_some());
        let row = row.with_context(|| format!("{} is not recorded: run `cargo xtask bench --record`", budget.figure));
        row.map(|row| line(budget, row))
    };
    match (name, budgets.0.get(name)) {
        ("machine", _) => Ok(format!("Measured under {}, which also ran the servers.\n", figures.machine)),
        ("headlines", _) => {
            let mut lines = Vec::new();
            for (budget, label) in budgets.iter().filter_map(|budget| Some((budget, budget.headline.clone()?))) {
                let [_, ours, _, other, ..] = recorded(budget)?;
                lines.push([label, ours, other]);
            }
            Ok(table(["", PILOTMAN, "other"], &lines))
        }
        (_, Some(budgets)) => {
            let lines = budgets.iter().map(recorded).collect::<Result<Vec<_>>>()?;
            Ok(grid(budgets, &lines).unwrap_or_else(|| table(HEADER, &lines)))
        }
        _ => bail!("budgets.toml has no table {name}"),
    }
}

fn line(budget: &Budget, row: &Row) -> [String; 6] {
    let mut cells = <[String; 6]>::default();
    cells[0] =
        budget.column.as_ref().map_or_else(|| budget.label.clone(), |column| format!("{}: {column}", budget.label));
    let Some((figure, score)) = budget.find(row) else {
        cells[1] = row.skipped.as_ref().map_or_else(|| "not measured".to_owned(), |why| format!("skipped: {why}"));
        return cells;
    };
    for side in &figure.sides {
        match side.name.as_str() {
            PILOTMAN => cells[1] = quantity(side.value, figure),
            BARE => cells[2] = quantity(side.value, figure),
            name => cells[3] = format!("{name} {}", quantity(side.value, figure)),
        }
    }
    let mut goal = quantity(budget.goal, figure);
    if let Some(side) = budget.against.as_deref().and_then(|side| figure.side(side)) {
        cells[4] = side.ratio.map(|(ratio, spread)| format!("{ratio:.2}±{spread:.2}")).unwrap_or_default();
        goal = format!("{}× {}", budget.goal, side.name);
    }
    let (sign, missed) = (if budget.floor.is_some() { '≥' } else { '≤' }, !budget.meets_goal(score));
    cells[5] = format!("{sign}{goal}{}", if missed { MISSED } else { "" });
    cells
}

/// Formats a value in the figure's unit, with three significant digits at most.
fn quantity(value: f64, figure: &Figure) -> String {
    let (value, unit) = match figure.unit.as_str() {
        "µs" if value >= 1000.0 => (value / 1000.0, "ms"),
        unit => (value, unit),
    };
    let rounded = format!("{value:.2e}").parse().unwrap_or(value);
    format!("{rounded}{}{unit}", if matches!(unit, "" | "/s" | "×") { "" } else { " " })
}

/// Puts the figures of one label into one line. Returns `None` unless all labels have the same columns.
fn grid(budgets: &[Budget], lines: &[[String; 6]]) -> Option<String> {
    let (mut lines, mut header, mut body) = (lines.iter(), None, String::new());
    for group in budgets.chunk_by(|a, b| a.label == b.label) {
        let columns: Vec<_> = group.iter().map(|budget| budget.column.as_deref()).collect::<Option<_>>()?;
        if *header.get_or_insert(columns.clone()) != columns {
            return None;
        }
        body += &format!("| {} |", group[0].label);
        for [_, ours, _, _, ratio, goal] in lines.by_ref().take(group.len()) {
            let ratio = if ratio.is_empty() { String::new() } else { format!(" ({}×)", ratio.replace("±0.00", "")) };
            let missed = if goal.ends_with(MISSED) { MISSED } else { "" };
            body += &format!(" {ours}{ratio}{missed} |");
        }
        body.push('\n');
    }
    header.map(|header| format!("|  | {} |\n|{}\n{body}", header.join(" | "), "---|".repeat(header.len() + 1)))
}

/// Leaves out the columns that are empty.
fn table<const N: usize>(header: [&str; N], lines: &[[String; N]]) -> String {
    let columns: Vec<_> = (0..N).filter(|&column| lines.iter().any(|line| !line[column].is_empty())).collect();
    let format = |cells: [&str; N]| {
        format!("| {} |\n", columns.iter().map(|&column| cells[column]).collect::<Vec<_>>().join(" | "))
    };
    let body: String = lines.iter().map(|line| format(line.each_ref().map(String::as_str))).collect();
    format!("{}|{}\n{body}", format(header), "---|".repeat(columns.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::tests::{budgets, pair, row, skipped};

    fn figures(row: Row) -> Figures {
        Figures { machine: "Linux".to_owned(), rows: vec![row] }
    }

    fn last_line(name: &str, row: Row) -> String {
        block(name, &budgets(), &figures(row)).unwrap().lines().last().unwrap().to_owned()
    }

    #[test]
    fn a_table_shows_the_sides_the_ratio_and_the_goal() {
        let expected = "|  | pilotman | bare | ratio | goal |\n|---|---|---|---|---|\n\
                        | file | 1.8 µs | 1.2 µs | 1.50±0.10 | ≤2× bare |\n";
        assert_eq!(block("pair", &budgets(), &figures(pair(1.5))).unwrap(), expected);
        assert_eq!(last_line("headlines", pair(1.5)), "| a pair | 1.8 µs |");
    }

    #[test]
    fn figures_with_columns_share_a_line() {
        let text = "pair = [
            { label = 'file', column = 'a', figure = 'pair-file time', against = 'bare', goal = 1, ceiling = 3 },
            { label = 'file', column = 'b', figure = 'pair-file time', goal = 2, ceiling = 3 },
        ]";
        let expected = "|  | a | b |\n|---|---|---|\n| file | 1.8 µs (1.50±0.10×), **missed** | 1.8 µs |\n";
        assert_eq!(block("pair", &Budgets::parse(text).unwrap(), &figures(pair(1.5))).unwrap(), expected);
    }

    #[test]
    fn a_missed_goal_is_shown() {
        assert!(last_line("pair", pair(2.1)).ends_with("| ≤2× bare, **missed** |"));
        let rate = |ratio| last_line("tasks", row("tasks-redis rate", "/s", "rslock", 48_240.0, ratio));
        assert_eq!(rate(0.5), "| Redis | 24100/s | rslock 48200/s | 0.50±0.10 | ≥0.95× rslock, **missed** |");
        assert!(!rate(1.0).contains("missed"));
        let memory = |bytes| last_line("scale", row("scale-memory hold", "B", "none", bytes, 1.0));
        assert!(memory(1100.0).contains("missed") && !memory(1000.0).contains("missed"));
    }

    #[test]
    fn a_skipped_row_is_reported_but_never_published() {
        let figures = figures(skipped("pair-file"));
        assert!(all(&budgets(), &figures).ends_with("| file | skipped: no server |\n"));
        assert!(block("pair", &budgets(), &figures).is_err());
        assert!(block("nonsense", &budgets(), &figures).is_err());
    }
}
