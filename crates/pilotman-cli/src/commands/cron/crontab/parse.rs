//! Puts the lines of a crontab together: each job gets the name above it, and the variables before it.
//!
//! This module does no I/O, and uses only its sibling [`line`](mod@line), so that a fuzz target can include both.

use std::collections::HashMap;
use std::sync::Arc;

use pilotman::pilotman_core::address::Decoded;
use pilotman::unstable::ScheduleExt;
use pilotman::{BACKEND_VARIABLE, Name, Schedule};

use super::line::{self, Line};

const MAX_JOBS: usize = 10_000;
/// As in cron, the variable `SHELL` of the environment doesn't count.
const DEFAULT_SHELL: &str = "/bin/sh";
/// Words with which a command can begin, although they are no programs.
const SHELL_WORDS: [&str; 18] = [
    "case", "cd", "command", "eval", "exec", "exit", "export", "for", "if", "kill", "set", "source", "time", "trap",
    "ulimit", "umask", "until", "while",
];
/// Words with which a comment explains a schedule, as in `* * * * * command to be executed`.
const LEGEND_WORDS: [&str; 3] = ["=", "->", "command"];
const NAME_EXAMPLE: &str = "'# pilotman: backup'";

/// What the parser can't know by itself. Errors include their remedy.
pub(super) trait Context {
    type Options;

    /// Parses the words after a job's name.
    fn options(&mut self, words: &[&str]) -> Result<Self::Options, String>;

    /// Returns the zone of a job without `CRON_TZ`. `tz` is the crontab's `TZ`.
    fn default_zone(&mut self, tz: Option<&str>) -> Result<String, String>;

    fn is_user(&mut self, word: &str) -> bool;

    /// Returns whether a shell would find this program. `path` is the crontab's `PATH`.
    fn is_program(&mut self, name: &str, path: Option<&str>) -> bool;

    /// Returns whether the jobs start in this directory.
    fn is_working_directory(&mut self, path: &str) -> bool;
}

#[derive(Debug, PartialEq)]
pub(crate) struct Crontab<Options> {
    pub(crate) backend: Option<String>,
    pub(crate) jobs: Vec<CronJob<Options>>,
    /// Each begins with the number of its line, if it has one.
    pub(crate) warnings: Vec<String>,
    /// The warnings that `-q` doesn't hide.
    pub(crate) alerts: Vec<String>,
    /// Whether the text ends with a line end.
    pub(crate) has_last_line_end: bool,
    /// All assignments but that of the backend, in their order.
    variables: Vec<(String, String)>,
}

impl<Options> Crontab<Options> {
    /// Returns the assignments above a job. A later one replaces an earlier one.
    pub(crate) fn variables_of(&self, job: &CronJob<Options>) -> &[(String, String)] {
        &self.variables[..job.variable_count]
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct CronJob<Options> {
    pub(crate) line: usize,
    pub(crate) name: String,
    pub(crate) options: Options,
    /// Always names its zone.
    pub(crate) schedule: Schedule,
    pub(crate) shell: Arc<str>,
    pub(crate) command: String,
    variable_count: usize,
}

/// Fails with every problem, each of which begins with the number of its line.
pub(super) fn parse<C: Context>(bytes: &[u8], context: C) -> Result<Crontab<C::Options>, Vec<String>> {
    let file = Decoded::new(bytes);
    check_encoding(&file).map_err(|problem| vec![problem])?;

    let mut parser = Parser {
        context,
        crontab: Crontab {
            backend: None,
            jobs: Vec::new(),
            warnings: Vec::new(),
            alerts: Vec::new(),
            has_last_line_end: file.text.ends_with('\n'),
            variables: Vec::new(),
        },
        problems: Vec::new(),
        line: 0,
        job_count: 0,
        values: HashMap::new(),
        name_lines: HashMap::new(),
        heading: None,
    };

    for line in file.text.split('\n') {
        parser.line += 1;
        if let Err(problem) = parser.read_line(line.strip_suffix('\r').unwrap_or(line)) {
            parser.refuse(&problem);
        }
        if parser.job_count > MAX_JOBS {
            parser.refuse(&format!("the file has more than {MAX_JOBS} jobs; split it"));
            break;
        }
    }

    parser.drop_heading();
    if parser.job_count == 0 {
        parser.crontab.warnings.push("the crontab has no jobs".to_owned());
    }
    if parser.problems.is_empty() { Ok(parser.crontab) } else { Err(parser.problems) }
}

/// Fails at the first line that is no text. A comment may be in any encoding, as in cron.
fn check_encoding(file: &Decoded) -> Result<(), String> {
    for (number, text) in (1..).zip(file.text.lines()) {
        // Zero bytes would make a job's name look like an ordinary comment.
        let is_comment = line::classify(text) == Line::Ignored && !text.contains('\0');
        if !is_comment && let Some(problem) = file.problem_in(text) {
            return Err(format!("line {number}: the line {problem}; save the file as UTF-8"));
        }
    }
    Ok(())
}

struct Parser<C: Context> {
    context: C,
    crontab: Crontab<C::Options>,
    problems: Vec<String>,
    /// The number of the current line.
    line: usize,
    /// Includes the jobs that are refused.
    job_count: usize,
    /// The current value of each variable.
    values: HashMap<String, Arc<str>>,
    /// The line in which each job got its name.
    name_lines: HashMap<String, usize>,
    /// The heading for the next job.
    heading: Option<Heading<C::Options>>,
}

/// A comment that names a job.
struct Heading<Options> {
    line: usize,
    /// The name and the options, unless they are refused.
    accepted: Option<(String, Options)>,
    /// The line and the command of the last job below it that is commented out.
    commented_job: Option<(usize, String)>,
}

impl<C: Context> Parser<C> {
    fn read_line(&mut self, text: &str) -> Result<(), String> {
        // After a comment, it would hide the rest of the file.
        if text.contains('\r') {
            return Err("the line contains a carriage return; end each line with a line feed".to_owned());
        }

        match line::classify(text) {
            Line::Ignored => {
                self.read_comment(text);
                Ok(())
            }
            Line::Heading(words) => self.read_heading(words),
            Line::Variable { name, value } => self.read_variable(name, value),
            Line::Job(job) => self.read_job(job),
            Line::Unknown => {
                line::check_visible(text, "the line")?;
                Err("this is neither a job nor NAME=value; check its quotes, leave out 'export', and keep each job on \
                     one line"
                    .to_owned())
            }
        }
    }

    /// Notes a job that is commented out below its name, because the next job would take that name.
    fn read_comment(&mut self, text: &str) {
        let Some((schedule, command)) = self.heading.as_ref().and_then(|_| line::commented_job(text)) else { return };
        // Prose may begin with a schedule too, as in "@daily is often enough".
        let (first, rest) = line::split_word(command);
        let has_plain_words = !rest.is_empty() && !rest.contains(['/', '-']);
        let is_prose = has_plain_words && (LEGEND_WORDS.contains(&first) || self.is_unknown_program(first));
        let is_job = !is_prose && Schedule::without_zone(&schedule).is_ok();
        if is_job && let Some(heading) = &mut self.heading {
            heading.commented_job = Some((self.line, command.to_owned()));
        }
    }

    fn read_heading(&mut self, text: &str) -> Result<(), String> {
        self.drop_heading();
        // Even a refused heading counts, so that its job gets no second complaint.
        self.heading = Some(Heading { line: self.line, accepted: None, commented_job: None });
        let words: Vec<_> = text.split_whitespace().collect();
        let Some((name, options)) = words.split_first().filter(|(name, _)| !name.starts_with('-')) else {
            return Err(format!("the name is missing; put it before the options, as in {NAME_EXAMPLE}"));
        };
        Name::new(*name).map_err(|error| error.to_string())?;
        let accepted = Some(((*name).to_owned(), self.context.options(options)?));
        self.heading = Some(Heading { line: self.line, accepted, commented_job: None });
        Ok(())
    }

    /// A heading without a job is no error, because that is what commenting out the job leaves.
    fn drop_heading(&mut self) {
        if let Some(Heading { line, .. }) = self.heading.take() {
            self.crontab.warnings.push(format!("line {line}: no job follows this name"));
        }
    }

    fn read_variable(&mut self, name: &str, value: &str) -> Result<(), String> {
        line::check_visible(name, "the variable's name")?;
        match name {
            BACKEND_VARIABLE if self.job_count > 0 => {
                return Err(format!("all jobs share one backend; move {BACKEND_VARIABLE} above the first job"));
            }
            BACKEND_VARIABLE => {
                self.crontab.backend = Some(value.to_owned());
                return Ok(());
            }
            "CRON_TZ" if !value.is_empty() => {
                line::check_visible(value, "the time zone")?;
                check_zone(value).map_err(|error| error.to_string())?;
            }
            "MAILTO" if !value.is_empty() => {
                // Its author takes the lack of mail for success.
                let alert = "MAILTO has no effect, because no mail is sent; alert with `pilotman jobs --check`";
                self.crontab.alerts.push(format!("line {}: {alert}", self.line));
            }
            "SHELL" if !value.is_empty() && !self.context.is_program(value, None) => {
                return Err("this shell is not installed here; give the whole path of one that is".to_owned());
            }
            "RANDOM_DELAY" => self.warn("RANDOM_DELAY has no effect; each job starts at its due time"),
            _ => {}
        }

        let previous = self.values.insert(name.to_owned(), value.into());
        if self.job_count > 0 && previous.as_deref() != Some(value) && name != "MAILTO" {
            self.warn(&format!("{name} counts only for the jobs below it, as in cron; supercronic applies it to all"));
        }
        self.crontab.variables.push((name.to_owned(), value.to_owned()));
        Ok(())
    }

    fn read_job(&mut self, text: &str) -> Result<(), String> {
        self.job_count += 1;
        let commented_job = self.heading.as_mut().and_then(|heading| heading.commented_job.take());
        let heading = self.take_heading();
        let (schedule, command) = line::split_job(text)?;

        // With the same command, it is the same job with a new schedule or log.
        if let (Some((name, _)), Some((line, old_command))) = (&heading, commented_job)
            && line::without_output(&old_command) != line::without_output(command)
        {
            return Err(format!(
                "this job would take the name '{name}' from the one that is commented out in line {line}; give it its \
                 own name, or move that comment above the name"
            ));
        }

        let schedule = self.read_schedule(&schedule)?;
        let command = self.read_command(command)?;
        if let Some((name, options)) = heading {
            let shell = self.value("SHELL").unwrap_or_else(|| DEFAULT_SHELL.into());
            let variable_count = self.crontab.variables.len();
            self.crontab.jobs.push(CronJob {
                line: self.line,
                name,
                options,
                schedule,
                shell,
                command,
                variable_count,
            });
        }
        Ok(())
    }

    /// Returns the current job's name and options, or `None` after a problem with them.
    fn take_heading(&mut self) -> Option<(String, C::Options)> {
        let Some(heading) = self.heading.take() else {
            self.refuse(&format!("the job has no name; put a line such as {NAME_EXAMPLE} above it"));
            return None;
        };
        let (name, options) = heading.accepted?;
        let first = *self.name_lines.entry(name.clone()).or_insert(heading.line);
        if first != heading.line {
            let problem = format!("the name '{name}' is already used in line {first}; give each job its own");
            self.problems.push(format!("line {}: {problem}", heading.line));
        }
        Some((name, options))
    }

    fn read_schedule(&mut self, text: &str) -> Result<Schedule, String> {
        let schedule = Schedule::without_zone(text).map_err(|error| error.to_string())?;
        if let Some(mistake) = schedule.warning() {
            return Err(mistake);
        }
        if let [.., day, _, weekday] = text.split(' ').collect::<Vec<_>>()[..]
            && [day, weekday].contains(&"*/1")
            && !(day.starts_with(['*', '?']) && weekday.starts_with(['*', '?']))
        {
            self.warn("*/1 counts as *, as in cron; supercronic would run this job on every day");
        }
        let zone = match self.value("CRON_TZ") {
            Some(zone) => zone,
            None => self.context.default_zone(self.value("TZ").as_deref())?.into(),
        };
        schedule.in_zone(&zone).map_err(|error| error.to_string())
    }

    fn read_command(&mut self, written: &str) -> Result<String, String> {
        let (first, rest) = line::split_word(written);
        if !rest.is_empty() && first.starts_with(char::is_uppercase) && check_zone(first).is_ok() {
            return Err(format!("cron would take '{first}' for the command; set CRON_TZ={first} above the job"));
        }
        if !rest.is_empty() && !rest.starts_with('-') {
            self.check_for_user_column(first)?;
        }
        line::check_command(written)?;
        self.check_directory(written)?;

        let command = line::unescape(written);
        if command.has_bare_percent {
            self.warn("the % stays as it is, but cron would end the command there; write \\% to suit both");
        }
        if command.has_quoted_escape {
            self.warn("the quoted \\% becomes %, as in cron; supercronic keeps the backslash");
        }
        Ok(command.text)
    }

    /// Cron starts a job in `HOME`. Doing the same would move the jobs of existing files.
    fn check_directory(&mut self, command: &str) -> Result<(), &'static str> {
        let Some(home) = self.value("HOME") else { return Ok(()) };
        if line::begins_with_cd(command) || self.context.is_working_directory(&home) {
            return Ok(());
        }
        Err("cron would start this job in the HOME that is set above, but it would start in pilotman's working \
             directory; begin the command with 'cd &&', or start pilotman in that HOME")
    }

    /// `mail`, `mysql` and `sync` are users and programs. A user's name may also be unknown here, as in a container.
    fn check_for_user_column(&mut self, word: &str) -> Result<(), String> {
        if !self.is_unknown_program(word) {
            return Ok(());
        }
        if self.context.is_user(word) {
            return Err(format!(
                "'{word}' is a user and no program, but all jobs run as the user of pilotman; remove that column"
            ));
        }
        self.warn(&format!("there is no program '{word}' here; if that is a user, remove that column"));
        Ok(())
    }

    /// Returns whether `word` is a plain name that a shell wouldn't find.
    fn is_unknown_program(&mut self, word: &str) -> bool {
        let is_name = word.chars().all(|character| character.is_ascii_alphanumeric() || "-_".contains(character));
        is_name && !SHELL_WORDS.contains(&word) && !self.context.is_program(word, self.value("PATH").as_deref())
    }

    /// An empty value brings the default back.
    fn value(&self, name: &str) -> Option<Arc<str>> {
        self.values.get(name).filter(|value| !value.is_empty()).cloned()
    }

    fn warn(&mut self, warning: &str) {
        self.crontab.warnings.push(format!("line {}: {warning}", self.line));
    }

    fn refuse(&mut self, problem: &str) {
        self.problems.push(format!("line {}: {problem}", self.line));
    }
}

fn check_zone(name: &str) -> pilotman::Result<()> {
    Schedule::without_zone("@daily")?.in_zone(name).map(drop)
}
