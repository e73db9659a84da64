//! The checkers catch each deliberate defect within the default seeds.

use pilotman_simulator::history::Checker;
use pilotman_simulator::{Defect, Run};

use crate::seeds::assert_clean;

/// Returns the default seeds with which `checker` catches `defect`.
fn catches(defect: Defect, checker: Checker) -> impl Iterator<Item = u64> {
    defect.seeds().filter(move |seed| {
        let report = Run { defect: Some(defect), ..Run::new(*seed) }.simulate();
        report.violations.iter().any(|violation| violation.checker == checker)
    })
}

#[test]
#[ignore = "long: searches seeds for each planted defect"]
fn each_defect_is_caught_by_its_checker() {
    let mut missed = Vec::new();
    for (defect, checker) in Defect::ALL {
        match catches(defect, checker).next() {
            // The defect must be the cause, not the seed or the layer that injects the defect.
            Some(seed) => assert_clean([Run { defect: Some(Defect::None), ..Run::new(seed) }]),
            None => missed.push(defect),
        }
    }
    assert!(missed.is_empty(), "no seed catches {missed:?}");
}

/// Any change to the engine changes what the seeds do, so a defect that few of them catch could escape by chance.
#[test]
#[ignore = "long: runs some thousand seeds"]
fn one_seed_in_a_hundred_catches_each_defect() {
    let is_rare = |&(defect, checker): &(Defect, Checker)| {
        let wanted = defect.seeds().count() / 100;
        let seeds: Vec<_> = catches(defect, checker).take(wanted).collect();
        println!("{checker:?} catches {defect:?} {} times up to seed {:?}", seeds.len(), seeds.last());
        seeds.len() < wanted
    };
    let rare: Vec<_> = Defect::ALL.into_iter().filter(is_rare).collect();
    assert!(rare.is_empty(), "too few seeds catch {rare:?}");
}

#[test]
fn repeats_of_named_ticks_are_caught() {
    let run = |seed| Run { defect: Some(Defect::JobIgnoresRecord), ..Run::new(seed) }.simulate().violations;
    assert!((17..200).step_by(20).flat_map(run).any(|violation| violation.checker == Checker::Ticks));
}
