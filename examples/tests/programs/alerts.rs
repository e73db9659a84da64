//! Reads the Prometheus alerts that `docs/operations.md` prints.

const PAGE: &str = include_str!("../../../docs/operations.md");

/// A series that an alert names, such as `pilotman_renewals_total{outcome="failed"}`.
#[derive(Debug)]
pub(crate) struct Selector {
    name: &'static str,
    /// Each label, with the values that the alert accepts.
    labels: Vec<(&'static str, Vec<&'static str>)>,
}

impl Selector {
    /// Parses the selector at the start of `text`.
    fn parse(text: &'static str) -> Self {
        let end = text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len());
        let (name, rest) = text.split_at(end);
        let matchers = rest.strip_prefix('{').map_or("", |rest| rest.split_once('}').unwrap().0);
        let labels = matchers.split_terminator(',').map(|matcher| {
            let (label, values) = matcher.split_once('=').unwrap();
            // A Markdown table needs a backslash before each bar.
            (label.trim(), values.trim_matches(['~', '"']).split("\\|").collect())
        });
        Self { name, labels: labels.collect() }
    }

    /// Returns whether an exporter's output has a series that this selects.
    pub(crate) fn is_in(&self, output: &str) -> bool {
        output.lines().filter_map(|line| line.strip_prefix(self.name)).any(|rest| {
            let has =
                |label: &str, value: &str| rest.split(['{', ',', '}']).any(|pair| pair == format!("{label}={value:?}"));
            rest.starts_with(['{', ' '])
                && self.labels.iter().all(|(label, values)| values.iter().any(|value| has(label, value)))
        })
    }
}

/// Returns pilotman's series in the alerts under this heading. An alert is inline code that has a comparison.
pub(crate) fn selectors(heading: &str) -> Vec<Selector> {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let code = section.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2));
    let alerts = code.filter(|code| [" > ", " < ", " == "].iter().any(|comparison| code.contains(comparison)));
    let series = alerts.flat_map(|alert| alert.match_indices("pilotman_").map(|(start, _)| &alert[start..]));
    let selectors: Vec<_> = series.map(Selector::parse).collect();
    assert!(!selectors.is_empty(), "found no alert under '{heading}'");
    selectors
}
