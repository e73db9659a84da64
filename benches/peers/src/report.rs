//! Benchmark results, their goals, and their Markdown tables.
//!
//! A *side* is one of the implementations compared: the bare commands, pilotman, or another library (a *peer*).

pub(crate) const BARE: &str = "bare";
pub(crate) const PILOTMAN: &str = "pilotman";

/// What a row measures.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Latency,
    Throughput,
    Fairness,
    HandOff,
    Command,
    Growth,
}

impl Kind {
    const ALL: [Self; 6] =
        [Self::Latency, Self::Throughput, Self::Fairness, Self::HandOff, Self::Command, Self::Growth];

    /// Returns the heading of the table, and a caption that explains its figures.
    pub(crate) fn title(self) -> (&'static str, &'static str) {
        match self {
            Self::Latency => ("Latency", "Microseconds to acquire and release a free mutex. Less is better."),
            Self::Throughput => ("Throughput", "Thousands of locks acquired and released per second. More is better."),
            Self::Fairness => ("Fairness", "The longest wait of 16 clients, divided by the mean wait. Less is better."),
            Self::HandOff => ("Hand-off", "Microseconds from a release until another client holds the lock."),
            Self::Command => ("The command", "Milliseconds for `pilotman run x -- true`. Bare is `flock x true`."),
            Self::Growth => ("Growth", "Microseconds on one Redis server, with more and more waiters or holds."),
        }
    }
}

/// The target for pilotman's result. Most goals are relative to the bare result of the same run.
#[derive(Clone, Copy)]
pub(crate) enum Goal {
    /// At most this multiple of the bare time.
    Multiple(f64),
    /// At most a multiple (first field) of the bare time, or at most the bare time plus a margin (second field, in µs).
    MultipleOrMicros(f64, f64),
    /// At least this share of the bare throughput.
    Share(f64),
    /// At most this value, regardless of the bare result.
    AtMost(f64),
    None,
}

/// One workload, measured for several implementations.
pub(crate) struct Row {
    pub(crate) kind: Kind,
    pub(crate) name: String,
    goal: Goal,
    /// Each side's name, and its result in each round.
    sides: Vec<(&'static str, Vec<f64>)>,
}

impl Row {
    pub(crate) fn new(kind: Kind, name: impl Into<String>, goal: Goal) -> Self {
        Self { kind, name: name.into(), goal, sides: Vec::new() }
    }

    pub(crate) fn fairness(name: &str) -> Self {
        Self::new(Kind::Fairness, name, Goal::AtMost(3.0))
    }

    /// Adds the result of one round.
    pub(crate) fn add(&mut self, side: &'static str, value: f64) {
        match self.sides.iter_mut().find(|(name, _)| *name == side) {
            Some((_, values)) => values.push(value),
            None => self.sides.push((side, vec![value])),
        }
    }

    pub(crate) fn medians(&self) -> impl Iterator<Item = (&'static str, f64)> {
        self.sides.iter().map(|(side, values)| (*side, quantile(values, 0.5)))
    }

    fn median(&self, side: &str) -> f64 {
        self.medians().find(|(name, _)| *name == side).map_or(f64::NAN, |(_, median)| median)
    }

    pub(crate) fn meets_goal(&self) -> bool {
        let (ours, bare) = (self.median(PILOTMAN), self.median(BARE));
        match self.goal {
            Goal::Multiple(multiple) => ours <= bare * multiple,
            Goal::MultipleOrMicros(multiple, margin) => ours <= bare * multiple || ours <= bare + margin,
            Goal::Share(share) => ours >= bare * share,
            Goal::AtMost(most) => ours <= most,
            Goal::None => true,
        }
    }

    /// Formats a side's median and half its interquartile range.
    fn cell(&self, side: &str) -> String {
        let Some((_, values)) = self.sides.iter().find(|(name, _)| *name == side) else { return String::new() };
        let (median, spread) = (quantile(values, 0.5), (quantile(values, 0.75) - quantile(values, 0.25)) / 2.0);
        format!("{} ± {spread:.1$}", number(median), decimals(median))
    }

    fn peer(&self) -> Option<(&'static str, f64)> {
        self.medians().find(|(side, _)| ![BARE, PILOTMAN].contains(side))
    }

    fn table_line(&self) -> String {
        let ratio = self.median(PILOTMAN) / self.median(BARE);
        let (comparison, goal) = match self.goal {
            Goal::Multiple(multiple) => (format!(", {ratio:.2} times as long"), format!("{multiple} times")),
            Goal::MultipleOrMicros(multiple, margin) => {
                (format!(", {ratio:.2} times as long"), format!("{multiple} times, or {margin} µs more"))
            }
            Goal::Share(share) => (format!(", {:.0} % of bare", ratio * 100.0), format!("{:.0} %", share * 100.0)),
            Goal::AtMost(most) => (String::new(), most.to_string()),
            Goal::None => return format!("| {} | {} |\n", self.name, self.cell(PILOTMAN)),
        };
        let peer = self.peer().map(|(side, _)| format!("{side} {}", self.cell(side))).unwrap_or_default();
        let verdict = if self.meets_goal() { "met" } else { "**missed**" };
        let (name, bare, ours) = (&self.name, self.cell(BARE), self.cell(PILOTMAN));
        format!("| {name} | {bare} | {ours}{comparison} | {peer} | {goal}: {verdict} |\n")
    }
}

/// Returns a Markdown section for each kind.
pub(crate) fn tables(rows: &[Row]) -> String {
    let section = |kind: Kind| {
        let (heading, unit) = kind.title();
        let head = match kind {
            Kind::Growth => "| | pilotman |\n|---|---|",
            _ => "| | bare | pilotman | other library | goal |\n|---|---|---|---|---|",
        };
        let lines: String = rows.iter().filter(|row| row.kind == kind).map(Row::table_line).collect();
        format!("## {heading}\n\n{unit}\n\n{head}\n{lines}")
    };
    Kind::ALL.map(section).join("\n")
}

/// Returns the latencies as a short table for the README.
pub(crate) fn summary(rows: &[Row]) -> String {
    let line = |row: &Row| {
        let peer = row.peer().map(|(side, median)| format!("{} µs ({side})", number(median))).unwrap_or_default();
        format!("| {} | {} µs | {} µs | {peer} |\n", row.name, number(row.median(PILOTMAN)), number(row.median(BARE)))
    };
    let lines: String = rows.iter().filter(|row| row.kind == Kind::Latency).map(line).collect();
    format!("| backend | pilotman | bare commands | other library |\n|---|---|---|---|\n{lines}")
}

/// Formats a value with at least two significant digits.
pub(crate) fn number(value: f64) -> String {
    format!("{value:.0$}", decimals(value))
}

fn decimals(value: f64) -> usize {
    usize::from(value < 10.0) + usize::from(value < 2.0)
}

/// Returns the value below which `share` (0 to 1) of the values lie.
pub(crate) fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(((sorted.len() as f64 - 1.0) * share).round() as usize).copied().unwrap_or(f64::NAN)
}
