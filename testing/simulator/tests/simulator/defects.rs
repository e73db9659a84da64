//! The checkers catch each deliberate defect within the default seeds.

use pilotman_simulator::{DEFAULT_SEEDS, Defect, Run};

use crate::seeds::assert_clean;

#[test]
fn each_defect_is_caught_by_its_checker() {
    let mut missed = Vec::new();
    for (defect, checker) in Defect::ALL {
        let mut reports = (0..DEFAULT_SEEDS).map(|seed| Run { defect: Some(defect), ..Run::new(seed) }.simulate());
        match reports.find(|report| report.violations.iter().any(|violation| violation.checker == checker)) {
            Some(report) => {
                let seed = report.run.seed;
                println!("{checker:?} catches {defect:?} with seed {seed}");
                // The defect must be the cause, not the seed or the layer that injects the defect.
                assert_clean([Run { defect: Some(Defect::None), ..Run::new(seed) }]);
            }
            None => missed.push(defect),
        }
    }
    assert!(missed.is_empty(), "no seed catches {missed:?}");
}
