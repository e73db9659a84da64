//! Runs a benchmark binary and reads its figures: one JSON object per line.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use crate::shell;

/// A measured value. Lower is better.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Measure {
    pub(super) value: f64,
    pub(super) unit: String,
}

#[derive(Deserialize)]
struct Line {
    name: String,
    value: f64,
    unit: String,
}

/// Runs a benchmark binary and returns its figures by metric name.
///
/// # Errors
///
/// Fails if the program fails or its output can't be parsed.
pub(super) fn run(program: &Path) -> Result<BTreeMap<String, Measure>> {
    let text = shell::output(&mut Command::new(program))?;
    parse(&text).with_context(|| format!("cannot parse the output of {}", program.display()))
}

fn parse(text: &str) -> Result<BTreeMap<String, Measure>> {
    let mut measures = BTreeMap::new();
    for line in text.lines() {
        let Line { name, value, unit } = serde_json::from_str(line)?;
        if measures.insert(name.clone(), Measure { value, unit }).is_some() {
            bail!("duplicate metric {name}");
        }
    }
    Ok(measures)
}

/// Merges the results of `run` into `best`, keeping the lower value of each metric.
pub(super) fn keep_better(best: &mut BTreeMap<String, Measure>, run: BTreeMap<String, Measure>) {
    for (name, measure) in run {
        match best.get(&name) {
            Some(known) if known.value <= measure.value => {}
            _ => {
                best.insert(name, measure);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_parsed() {
        let measures = parse("{\"name\":\"pair\",\"value\":1.5,\"unit\":\"×\"}\n").unwrap();
        assert_eq!(measures["pair"], Measure { value: 1.5, unit: "×".to_owned() });
        assert!(parse("pair 1.5\n").is_err());
        assert!(parse(&"{\"name\":\"pair\",\"value\":1.5,\"unit\":\"×\"}\n".repeat(2)).is_err());
    }

    #[test]
    fn merge_keeps_the_best_value_of_each_metric() {
        let run = |a, b| {
            let measure = |value| Measure { value, unit: "ms".to_owned() };
            BTreeMap::from([("a".to_owned(), measure(a)), ("b".to_owned(), measure(b))])
        };
        let mut best = BTreeMap::new();
        keep_better(&mut best, run(2.0, 1.0));
        keep_better(&mut best, run(1.0, 2.0));
        assert_eq!((best["a"].value, best["b"].value), (1.0, 1.0));
    }
}
