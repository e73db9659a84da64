//! Compares `pilotman run x -- true` with `flock x true`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use pilotman_bench::{Failure, figure, median, milliseconds};

const ROUNDS: usize = 201;
const WARM_UP_ROUNDS: usize = 10;

fn main() -> Result<(), Failure> {
    // Cargo puts `pilotman` in the same directory as this benchmark.
    let pilotman = std::env::current_exe()?.with_file_name(format!("pilotman{}", std::env::consts::EXE_SUFFIX));
    if !pilotman.exists() {
        return Err(format!("{} not found: build pilotman-cli first", pilotman.display()).into());
    }
    let directory = tempfile::tempdir()?;
    let (mut ratios, mut ours_ms, mut flock_ms) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..WARM_UP_ROUNDS + ROUNDS {
        // Alternate the order, so that changes in machine speed affect both sides equally.
        let (ours, flock) = if round % 2 == 0 {
            let ours = time_pilotman(&pilotman, directory.path())?;
            (ours, time_flock(directory.path())?)
        } else {
            let flock = time_flock(directory.path())?;
            (time_pilotman(&pilotman, directory.path())?, flock)
        };
        if round >= WARM_UP_ROUNDS {
            ratios.push(ours / flock);
            ours_ms.push(ours);
            flock_ms.push(flock);
        }
    }
    figure("pair", median(&ratios), "×");
    figure("pair-pilotman", median(&ours_ms), "ms");
    figure("pair-flock", median(&flock_ms), "ms");
    Ok(())
}

fn time_pilotman(pilotman: &Path, directory: &Path) -> Result<f64, Failure> {
    let backend = format!("file://{}", directory.display());
    time_command(Command::new(pilotman).args(["run", "--backend", &backend, "x", "--", "true"]))
}

fn time_flock(directory: &Path) -> Result<f64, Failure> {
    time_command(Command::new("flock").arg(directory.join("bare")).arg("true"))
}

fn time_command(command: &mut Command) -> Result<f64, Failure> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let start = Instant::now();
    let status = command.status()?;
    let elapsed = start.elapsed();
    if status.success() { Ok(milliseconds(elapsed)) } else { Err(format!("{command:?} failed ({status})").into()) }
}
