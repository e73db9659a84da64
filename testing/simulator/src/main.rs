//! The program behind `cargo xtask simulate`.

#![forbid(unsafe_code)]

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use pilotman_simulator::{
    DEFAULT_SEEDS, Defect, Run, has_late_polls, has_long_outages, has_many_readers, has_standbys, has_tight_interval,
    is_burst, is_crowd, is_store,
};

const USAGE: &str = "\
Usage: cargo xtask simulate [OPTIONS]

  --seed N        run this seed, and print its history
  --seeds COUNT   run this many seeds (default: those of the tests)
  --minutes M     run seeds for this long, from one that the time of day chooses
  --from N        begin with this seed
  --only KIND     run only one kind of seed: stores, crowds, outages, bursts, standbys, intervals, late or readers
  --defect NAME   inject a deliberate defect";

#[derive(Default)]
struct Options {
    seed: Option<u64>,
    seeds: Option<u64>,
    time: Option<Duration>,
    from: Option<u64>,
    only: Option<fn(u64) -> bool>,
    defect: Option<Defect>,
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options::default();
    while let Some(option) = arguments.next() {
        let value = arguments.next().unwrap_or_default();
        let number = || value.parse::<u64>().map_err(|_| format!("{option} needs a whole number, not {value:?}"));
        match &*option {
            "--seed" => options.seed = Some(number()?),
            "--seeds" => options.seeds = Some(number()?),
            "--minutes" => options.time = Some(Duration::from_secs(number()?.saturating_mul(60))),
            "--from" => options.from = Some(number()?),
            "--only" if value == "stores" => options.only = Some(|seed| is_store(seed) && !is_crowd(seed)),
            "--only" if value == "crowds" => options.only = Some(is_crowd),
            "--only" if value == "outages" => options.only = Some(has_long_outages),
            "--only" if value == "bursts" => options.only = Some(is_burst),
            "--only" if value == "standbys" => options.only = Some(has_standbys),
            "--only" if value == "intervals" => options.only = Some(has_tight_interval),
            "--only" if value == "late" => options.only = Some(has_late_polls),
            "--only" if value == "readers" => options.only = Some(has_many_readers),
            "--only" => return Err(format!("unknown kind {value:?}")),
            "--defect" => {
                let known: Vec<_> = Defect::ALL.iter().map(|(defect, _)| *defect).chain([Defect::None]).collect();
                let defect = known.iter().find(|defect| format!("{defect:?}") == value);
                options.defect = Some(*defect.ok_or_else(|| format!("unknown defect {value:?} (known: {known:?})"))?);
            }
            _ => return Err(format!("unknown option {option:?}")),
        }
    }
    Ok(options)
}

/// Returns whether all seeds passed.
fn run(options: &Options, output: &mut impl Write) -> io::Result<bool> {
    if let Some(seed) = options.seed {
        let report = Run { seed, defect: options.defect, is_traced: true }.simulate();
        writeln!(output, "{}{report}", report.history)?;
        return Ok(report.is_clean());
    }
    let time_of_day = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    let first = options.from.or_else(|| options.time.map(|_| time_of_day())).unwrap_or(0);
    let count = options.seeds.unwrap_or(if options.time.is_some() { u64::MAX } else { DEFAULT_SEEDS });
    let (started, mut ran, mut failed) = (Instant::now(), 0, 0);
    for seed in (first..=u64::MAX).filter(|seed| options.only.is_none_or(|is_chosen| is_chosen(*seed))) {
        if ran == count || options.time.is_some_and(|time| started.elapsed() >= time) {
            break;
        }
        let report = Run { defect: options.defect, ..Run::new(seed) }.simulate();
        ran += 1;
        if !report.is_clean() {
            failed += 1;
            writeln!(output, "{report}")?;
        }
    }
    writeln!(output, "ran {ran} seeds from {first} in {:.1?}: {failed} failed", started.elapsed())?;
    Ok(failed == 0)
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let result = parse(arguments.into_iter())
        .map_err(|error| format!("{error}\n\n{USAGE}"))
        .and_then(|options| run(&options, &mut io::stdout()).map_err(|error| format!("can't print: {error}")));
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}
