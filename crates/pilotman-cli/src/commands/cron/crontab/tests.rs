use proptest::prelude::*;

use super::parse::{Context, Crontab, parse};

/// A machine in UTC whose only user is root.
struct Plain;

impl Context for Plain {
    type Options = String;

    fn options(&mut self, words: &[&str]) -> Result<String, String> {
        Ok(words.join(" "))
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

fn read(text: &str) -> Result<Crontab<String>, Vec<String>> {
    parse(text.as_bytes(), Plain)
}

fn read_job(line: &str) -> Result<Crontab<String>, Vec<String>> {
    read(&format!("# pilotman: a\n{line}"))
}

#[test]
fn line_is_split_into_schedule_and_command() {
    for (line, schedule, command, warning) in [
        ("0 3 * * * A=1 dump  >x # y", "0 3 * * *", "A=1 dump  >x # y", None),
        ("@daily 7z a x", "@daily", "7z a x", None),
        ("* * * * * 7z a x", "* * * * *", "7z a x", None),
        ("-0 3 * * Sun -n /x", "0 3 * * sun", "/x", None),
        ("*/5 0 3 * * mon-fri * x", "*/5 0 3 * * mon-fri", "x", None),
        ("0/15 * * * * x", "0-59/15 * * * *", "x", None),
        ("@daily deploy /x", "@daily", "deploy /x", Some("if that is a user")),
        ("0 0 */1 * 1 x", "0 0 * * 1", "x", Some("on every day")),
        (r#"@daily x "$(date +\%F)" \n"#, "@daily", r#"x "$(date +%F)" \n"#, None),
        (r"@daily date '+\%F \%T'", "@daily", "date '+%F %T'", Some("supercronic")),
        ("@daily date +%F%T", "@daily", "date +%F%T", Some("cron would end")),
    ] {
        let Crontab { jobs, warnings, .. } = read_job(line).unwrap();
        assert_eq!(jobs[0].schedule.to_string(), format!("{schedule} UTC"));
        assert_eq!(jobs[0].command, command);
        assert_eq!(warnings.len(), usize::from(warning.is_some()), "{line}: {warnings:?}");
        assert!(warning.is_none_or(|warning| warnings[0].contains(warning)), "{warnings:?}");
    }
}

#[test]
fn bad_job_is_refused_with_its_cause() {
    for (line, cause) in [
        ("0 3 * * * 2030 x", "six fields"),
        ("0 0 3 * * ? x", "six fields"),
        ("0 0 3 * * * 2030 x", "limited to a year"),
        ("0 3 * * *", "incomplete"),
        ("0 3 * * PASSWORD=hunter2 x", "incomplete"),
        ("0 25 * * * x", "is invalid"),
        ("0~30 3 * * * x", "random"),
        ("@every 5m x", "uses @every"),
        ("@daily root x", "remove that column"),
        ("0 3 * * * Europe/Berlin x", "set CRON_TZ=Europe/Berlin"),
        ("@daily x\0", "zero bytes"),
        ("# comment\r@daily x", "carriage return"),
    ] {
        let problems = read_job(line).unwrap_err();
        assert!(matches!(&problems[..], [one] if one.starts_with("line 2: ") && one.contains(cause)), "{problems:?}");
    }
}

#[test]
fn encoding_follows_the_byte_order_mark() {
    let text = "# pilotman: a\r\n@daily echo größer\r\n";
    let utf16 = |text: &str, write: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(write));
    for write in [u16::to_le_bytes, u16::to_be_bytes] {
        assert_eq!(parse(&utf16(&format!("\u{feff}{text}"), write), Plain).unwrap(), read(text).unwrap());
        let problems = parse(&utf16(text, write), Plain).unwrap_err();
        assert!(matches!(&problems[..], [one] if one.contains("UTF-16 without a byte order mark")), "{problems:?}");
    }

    assert_eq!(parse(b"# M\xFCller\n# pilotman: a\n@daily x", Plain).unwrap().jobs.len(), 1);
    let problems = parse(b"# pilotman: a\n@daily x M\xFCller", Plain).unwrap_err();
    assert_eq!(problems, ["line 2: the line is not valid UTF-8; save the file as UTF-8"]);
}

#[test]
fn repeated_name_and_too_many_jobs_are_refused() {
    let problems = read(&"# pilotman: a\n@daily x\n".repeat(2)).unwrap_err();
    assert_eq!(problems, ["line 3: the name 'a' is already used in line 1; give each job its own"]);

    let jobs: Vec<_> = (0..=10_000).map(|number| format!("# pilotman: j{number}\n* * * * * x\n")).collect();
    assert_eq!(read(&jobs.concat()).unwrap_err(), ["line 20002: the file has more than 10000 jobs; split it"]);
}

#[test]
fn variables_count_for_the_lines_after_them() {
    let text = "A=1\n# pilotman: a\n@daily x\nA=1\nSHELL = \"/bin/bash\"\nCRON_TZ=Asia/Tokyo \n#pilotman:b\n@daily x";
    let crontab = read(text).unwrap();
    let shown = crontab.jobs.iter().map(|job| format!("{} {} {}", job.name, job.schedule, job.shell));
    assert_eq!(Vec::from_iter(shown), ["a @daily UTC /bin/sh", "b @daily Asia/Tokyo /bin/bash"]);
    assert_eq!(crontab.variables_of(&crontab.jobs[0]), [("A".to_owned(), "1".to_owned())]);
    let warned = crontab.warnings.iter().map(|warning| warning.split(" counts only").next().unwrap());
    assert_eq!(Vec::from_iter(warned), ["line 5: SHELL", "line 6: CRON_TZ"]);
}

proptest! {
    #[test]
    fn jobs_are_read_back_however_the_file_was_saved(
        jobs in prop::collection::vec((0..60, 0..24, "/[ -%'-\\[\\]-~é]{0,30}", "[ !#-~]{0,9}"), 1..5),
        mark in "\u{feff}?",
        blank in "[ \t]{1,3}",
        newline in "\r?\n",
        has_last_newline: bool,
    ) {
        let mut lines = Vec::new();
        for (number, (minute, hour, command, value)) in jobs.iter().enumerate() {
            lines.push(format!("V{blank}={blank}\"{value}\""));
            lines.push(format!("# pilotman: j{number} --at-most 2h").replace(' ', &blank));
            lines.push(format!(" {minute} {hour} * * * ").replace(' ', &blank) + &command.replace('%', "\\%"));
        }
        lines.extend(has_last_newline.then(String::new));
        let crontab = read(&(mark + &lines.join(&newline))).unwrap();

        prop_assert_eq!(crontab.jobs.len(), jobs.len());
        for (job, (minute, hour, command, value)) in crontab.jobs.iter().zip(&jobs) {
            prop_assert_eq!(job.schedule.to_string(), format!("{minute} {hour} * * * UTC"));
            prop_assert_eq!(&job.command, command);
            prop_assert_eq!(&job.options, "--at-most 2h");
            prop_assert_eq!(&crontab.variables_of(job).last().unwrap().1, value);
        }
    }

    #[test]
    fn line_that_is_no_variable_becomes_a_job_or_a_problem(line in "([-*/,0-9@~?%\"'\\\\lmoné]{1,4} ){1,9}") {
        match read_job(&line) {
            Ok(crontab) => prop_assert_eq!(crontab.jobs.len(), 1),
            Err(problems) => prop_assert!(problems.iter().all(|problem| problem.starts_with("line 2: "))),
        }
    }
}
