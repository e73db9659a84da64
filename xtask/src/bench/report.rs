//! Formats figures as Markdown tables: without goals for users, and with them for maintainers.

use anyhow::{Context, Result, bail};

use super::budgets::{Budget, Budgets};
use super::figures::{BARE, Figure, Figures, PILOTMAN, Row, Side};
use super::main_rows;

/// Takes the place of a ratio that the rounds don't support.
pub(super) const NOISY: &str = "too noisy to compare";

/// Returns a table for each group of budgets, with the rows that have run.
pub(super) fn all(budgets: &Budgets, figures: &Figures) -> String {
    goal_tables(budgets, figures, |_| true)
}

/// Returns a block of the documentation.
pub(super) fn block(name: &str, budgets: &Budgets, figures: &Figures) -> Result<String> {
    let recorded = |budget: &Budget| {
        let found = figures.row(budget.row()).and_then(|row| budget.find(row)).map(|(figure, _)| figure);
        found.with_context(|| format!("{} is not recorded: run `cargo xtask bench --record`", budget.figure))
    };
    match (name, budgets.0.get(name)) {
        ("machine", _) => Ok(figures.describe_machines()),
        ("headlines", _) => {
            let rows = main_rows::all(figures)?.into_iter().filter(|row| row.is_headline);
            let lines = rows.map(|row| [row.label.to_owned(), row.ours, row.theirs, row.verdict.to_string()]);
            Ok(table(["", PILOTMAN, "compared with", "pilotman is"], &lines.collect::<Vec<_>>()))
        }
        ("goals", _) => {
            // A limit without a goal only guards against a regression, which needs no recorded figure.
            budgets.iter().filter(|budget| budget.goal.is_some()).try_for_each(|budget| recorded(budget).map(drop))?;
            // The users' page has the other values.
            Ok(goal_tables(budgets, figures, |budget| budget.internal).trim_start().to_owned())
        }
        (_, Some(budgets)) => {
            let shown = budgets.iter().filter(|budget| !budget.internal);
            let shown = shown.map(|budget| Ok((budget, recorded(budget)?))).collect::<Result<Vec<_>>>()?;
            Ok(grid(&shown).unwrap_or_else(|| {
                let lines: Vec<_> = shown.iter().map(|(budget, figure)| user_line(budget, figure)).collect();
                table(["", PILOTMAN, "bare commands", "compared with", "ratio"], &lines)
            }))
        }
        _ => bail!("budgets.toml has no table {name}"),
    }
}

fn label(budget: &Budget) -> String {
    budget.column.as_ref().map_or_else(|| budget.label.clone(), |column| format!("{}: {column}", budget.label))
}

/// Returns the values of pilotman, the bare commands and the other side.
fn values(figure: &Figure) -> [String; 3] {
    let mut cells = <[String; 3]>::default();
    for side in &figure.sides {
        match side.name.as_str() {
            PILOTMAN => cells[0] = figure.quantity(side.value),
            BARE => cells[1] = figure.quantity(side.value),
            _ => cells[2] = format!("{}: {}", side.title(), figure.quantity(side.value)),
        }
    }
    cells
}

/// Returns the side that users compare with: another library if there is one, whatever the goal names.
fn rival<'a>(budget: &Budget, figure: &'a Figure) -> Option<&'a Side> {
    budget.against.as_ref()?;
    figure.sides.iter().find(|side| side.name != PILOTMAN && side.name != BARE).or(figure.side(BARE))
}

fn user_line(budget: &Budget, figure: &Figure) -> [String; 5] {
    let [ours, bare, other] = values(figure);
    let ratio = rival(budget, figure).map(|side| match figure.ratio(side) {
        Some((ratio, _)) => format!("{ratio:.2}× {}", side.title()),
        None => NOISY.to_owned(),
    });
    [label(budget), ours, bare, other, ratio.unwrap_or_default()]
}

/// Puts the figures of one label into one line. Returns `None` unless each figure names its column.
fn grid(figures: &[(&Budget, &Figure)]) -> Option<String> {
    let mut header = Vec::new();
    for (budget, _) in figures {
        let column = budget.column.as_deref()?;
        if !header.contains(&column) {
            header.push(column);
        }
    }
    let mut text = format!("|  | {} |\n|{}\n", header.join(" | "), "---|".repeat(header.len() + 1));
    for line in figures.chunk_by(|a, b| a.0.label == b.0.label) {
        text += &format!("| {} |", line[0].0.label);
        for &column in &header {
            let cell = line.iter().find(|(budget, _)| budget.column.as_deref() == Some(column));
            text += &format!(" {} |", cell.map(|(budget, figure)| grid_cell(budget, figure)).unwrap_or_default());
        }
        text.push('\n');
    }
    Some(text)
}

fn grid_cell(budget: &Budget, figure: &Figure) -> String {
    let [ours, ..] = values(figure);
    match rival(budget, figure).map(|side| figure.ratio(side)) {
        Some(Some((ratio, _))) => format!("{ours} ({ratio:.2}×)"),
        Some(None) => format!("{ours} ({NOISY})"),
        None => ours,
    }
}

fn goal_tables(budgets: &Budgets, figures: &Figures, shows_values: fn(&Budget) -> bool) -> String {
    let section = |(name, budgets): (&String, &Vec<Budget>)| {
        let line = |budget: &Budget| Some(goal_line(budget, figures.row(budget.row())?, shows_values(budget)));
        let lines: Vec<_> = budgets.iter().filter_map(line).collect();
        let header = ["", PILOTMAN, BARE, "other", "result", "goal"];
        (!lines.is_empty()).then(|| format!("\n## {name}\n\n{}", table(header, &lines)))
    };
    budgets.0.iter().filter_map(section).collect()
}

fn goal_line(budget: &Budget, row: &Row, shows_values: bool) -> [String; 6] {
    let none = String::new;
    let Some((figure, value)) = budget.find(row) else {
        let why = row.skipped.as_ref().map_or_else(|| "not measured".to_owned(), |why| format!("skipped: {why}"));
        return [label(budget), why, none(), none(), none(), none()];
    };
    let (score, result, goal) = match budget.against.as_deref().and_then(|side| figure.side(side)) {
        Some(side) => {
            let ratio = figure.ratio(side);
            let text = ratio.map(|(ratio, margin)| format!("{ratio:.2} ± {margin:.2}").replace(" ± 0.00", ""));
            let goal = budget.goal.map(|goal| format!("{goal}× {}", side.title()));
            (ratio.map(|(ratio, _)| ratio), text.unwrap_or_else(|| NOISY.to_owned()), goal)
        }
        None => (Some(value), figure.quantity(value), budget.goal.map(|goal| figure.quantity(goal))),
    };
    let sign = if budget.floor.is_some() { '≥' } else { '≤' };
    let missed = if score.is_some_and(|score| !budget.meets_goal(score)) { ", **missed**" } else { "" };
    let [ours, bare, other] = if shows_values { values(figure) } else { Default::default() };
    [label(budget), ours, bare, other, result, goal.map(|goal| format!("{sign}{goal}{missed}")).unwrap_or_default()]
}

/// Leaves out the columns that are empty.
pub(super) fn table<const N: usize>(header: [&str; N], lines: &[[String; N]]) -> String {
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
    use crate::bench::tests::{against_rslock, budgets, pair, row, skipped};

    fn figures(row: Row) -> Figures {
        Figures { machine: "Linux".to_owned(), rows: vec![row] }
    }

    fn last_line(text: &str) -> String {
        text.lines().last().unwrap().to_owned()
    }

    fn with_goal(row: Row) -> String {
        last_line(&all(&budgets(), &figures(row)))
    }

    #[test]
    fn users_see_the_sides_and_the_ratio_but_no_goal() {
        let expected = "|  | pilotman | bare commands | ratio |\n|---|---|---|---|\n\
                        | file | 3 µs | 1.2 µs | 2.50× bare |\n";
        assert_eq!(block("pair", &budgets(), &figures(pair(2.5))).unwrap(), expected);
    }

    #[test]
    fn figures_with_columns_share_a_line_and_internal_ones_go_with_the_goals() {
        let text = "pair = [
            { label = 'file', column = 'a', figure = 'pair-file time', against = 'bare', goal = 1, ceiling = 3 },
            { label = 'file', column = 'b', figure = 'pair-file time', goal = 2, ceiling = 3, internal = true },
        ]";
        let block = |name| block(name, &Budgets::parse(text).unwrap(), &figures(pair(1.5))).unwrap();
        assert_eq!(block("pair"), "|  | a |\n|---|---|\n| file | 1.8 µs (1.50×) |\n");
        let goals = "| file: a |  |  | 1.50 ± 0.06 | ≤1× bare, **missed** |\n\
                     | file: b | 1.8 µs | 1.2 µs | 1.8 µs | ≤2 µs |\n";
        assert!(block("goals").ends_with(goals), "{}", block("goals"));
    }

    #[test]
    fn a_line_leaves_the_columns_empty_that_it_lacks() {
        let text = "pair = [
            { label = 'both', column = 'a', figure = 'pair-file time', ceiling = 3 },
            { label = 'both', column = 'b', figure = 'pair-file time', ceiling = 3 },
            { label = 'one', column = 'b', figure = 'pair-file time', ceiling = 3 },
        ]";
        let block = block("pair", &Budgets::parse(text).unwrap(), &figures(pair(1.5))).unwrap();
        assert_eq!(block, "|  | a | b |\n|---|---|---|\n| both | 1.8 µs | 1.8 µs |\n| one |  | 1.8 µs |\n");
    }

    #[test]
    fn a_missed_goal_is_shown_to_maintainers() {
        assert!(with_goal(pair(2.1)).ends_with("| ≤2× bare, **missed** |"));
        let rate = |ratio| with_goal(row("tasks-redis rate", "/s", "rslock", 48_240.0, ratio));
        assert_eq!(rate(0.5), "| Redis | 24 100/s | rslock: 48 200/s | 0.50 ± 0.02 | ≥0.95× rslock, **missed** |");
        assert!(!rate(1.0).contains("missed"));
        let memory = |bytes| with_goal(row("scale-memory hold", "B", "none", bytes, 1.0));
        assert!(memory(1100.0).contains("missed") && !memory(1000.0).contains("missed"));
    }

    #[test]
    fn a_ratio_is_the_quotient_of_the_printed_values_or_is_withheld() {
        let row = |numbers| against_rslock("tasks-redis rate", "/s", numbers);
        let for_users = |numbers| last_line(&block("tasks", &budgets(), &figures(row(numbers))).unwrap());
        assert_eq!(for_users([600.0, 500.0, 1.17, 0.03]), "| Redis | 600/s | rslock: 500/s | 1.20× rslock |");
        for noisy in [[66_600.0, 55_800.0, 0.98, 0.02], [1430.0, 1000.0, 1.43, 1.1], [500.0, 1000.0, 0.5, 0.1]] {
            assert!(for_users(noisy).ends_with("| too noisy to compare |"), "{noisy:?}");
            assert!(with_goal(row(noisy)).ends_with("| too noisy to compare | ≥0.95× rslock |"), "{noisy:?}");
        }
    }

    #[test]
    fn a_skipped_row_is_reported_but_never_published() {
        let figures = figures(skipped("pair-file"));
        assert!(all(&budgets(), &figures).ends_with("| file | skipped: no server |\n"));
        for name in ["pair", "goals", "headlines", "nonsense"] {
            assert!(block(name, &budgets(), &figures).is_err(), "{name}");
        }
    }
}
