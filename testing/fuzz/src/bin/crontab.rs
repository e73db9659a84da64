//! Crontabs: each problem names its line, each schedule survives the record, and Windows' line ends change nothing.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::Schedule;

// The command has no library.
#[path = "../../../../crates/pilotman-cli/src/commands/cron/crontab/line.rs"]
mod line;
#[path = "../../../../crates/pilotman-cli/src/commands/cron/crontab/parse.rs"]
mod parse;

struct InUtc;

impl parse::Context for InUtc {
    type Options = usize;

    fn options(&mut self, words: &[&str]) -> Result<usize, String> {
        Ok(words.len())
    }

    fn default_zone(&mut self, _: Option<&str>) -> Result<String, String> {
        Ok("UTC".to_owned())
    }

    fn is_user(&mut self, word: &str) -> bool {
        word == "root"
    }

    fn is_program(&mut self, name: &str, _: Option<&str>) -> bool {
        !["root", "deploy"].contains(&name)
    }

    fn is_working_directory(&mut self, path: &str) -> bool {
        path == "/app"
    }
}

fuzz_target!(|bytes: &[u8]| {
    let parsed = parse::parse(bytes, InUtc);
    match &parsed {
        Ok(crontab) => {
            for job in &crontab.jobs {
                assert_eq!(job.schedule.to_string().parse::<Schedule>().unwrap(), job.schedule);
                assert!(crontab.variables_of(job).iter().all(|(name, _)| !name.contains(['=', '\0'])));
            }
        }
        Err(problems) => assert!(problems.iter().all(|problem| problem.starts_with("line "))),
    }
    // These first bytes may begin the mark of UTF-16, which has other line ends.
    if !bytes.contains(&b'\r') && !matches!(bytes, [0xFE | 0xFF, ..]) {
        let lines: Vec<_> = bytes.split(|byte| *byte == b'\n').collect();
        assert_eq!(parse::parse(&lines.join(&b"\r\n"[..]), InUtc), parsed);
    }
});
