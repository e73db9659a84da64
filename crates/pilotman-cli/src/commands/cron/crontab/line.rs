//! The syntax of one line of a user's crontab, as cronie reads it.
//!
//! No message quotes a command or a value, because those often contain passwords.

use pilotman::unstable::stray_character;

const BLANKS: [char; 2] = [' ', '\t'];
const WEEKDAYS: [&str; 7] = ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"];

#[derive(Debug, PartialEq)]
pub(super) enum Line<'a> {
    /// An empty line, or an ordinary comment.
    Ignored,
    /// What follows `# pilotman:`: a job's name and its options.
    Heading(&'a str),
    Variable {
        name: &'a str,
        value: &'a str,
    },
    /// A line that begins like a schedule. [`split_job`] reads it.
    Job(&'a str),
    Unknown,
}

pub(super) fn classify(line: &str) -> Line<'_> {
    let line = line.trim_start_matches(BLANKS);
    if line.is_empty() {
        return Line::Ignored;
    }
    if let Some(comment) = line.strip_prefix('#') {
        return comment.trim_start().strip_prefix("pilotman:").map_or(Line::Ignored, Line::Heading);
    }
    if let Some(variable) = variable(line) {
        return variable;
    }
    // To cronie, a leading dash means that the job isn't logged.
    let job = line.strip_prefix('-').unwrap_or(line);
    if job.starts_with(|first: char| first.is_ascii_digit() || "*@?~".contains(first)) {
        Line::Job(job)
    } else {
        Line::Unknown
    }
}

/// Returns the schedule and the command of a comment that has the form of a job.
pub(super) fn commented_job(line: &str) -> Option<(String, &str)> {
    let Line::Job(job) = classify(line.trim_start_matches(['#', ' ', '\t'])) else { return None };
    split_job(job).ok()
}

fn variable(line: &str) -> Option<Line<'_>> {
    let (name, value) = line.split_once('=')?;
    let name = unquote(name).filter(|name| !name.is_empty() && !name.contains(BLANKS))?;
    Some(Line::Variable { name, value: unquote(value)? })
}

/// Removes the blanks around `text`, and then one pair of quotes. Returns `None` if a leading quote doesn't end it.
fn unquote(text: &str) -> Option<&str> {
    let text = text.trim_matches(BLANKS);
    match text.chars().next() {
        Some(quote @ ('"' | '\'')) => text[1..].strip_suffix(quote),
        _ => Some(text),
    }
}

/// Refuses a character that looks like a space or like nothing, as web pages have them. `place` says where `text` is.
pub(super) fn check_visible(text: &str, place: &str) -> Result<(), String> {
    let mut others = text.chars().filter(|character| !BLANKS.contains(character));
    let Some(stray) = others.find_map(|character| stray_character(character.encode_utf8(&mut [0; 4]))) else {
        return Ok(());
    };
    let (what, advice) = match stray {
        '\u{a0}' | '\u{202f}' => ("a no-break space", "replace it with a plain space"),
        _ if stray.is_whitespace() => ("an unusual space", "replace it with a plain space"),
        _ => ("an invisible character", "remove it"),
    };
    Err(format!("{place} has {what} (U+{:04X}); {advice}", u32::from(stray)))
}

/// Returns the first word of `text`, and what follows the blanks after it.
pub(super) fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(BLANKS).unwrap_or((text, ""));
    (word, rest.trim_start_matches(BLANKS))
}

/// Returns a job's schedule, in the syntax of `Schedule`, and its command.
pub(super) fn split_job(line: &str) -> Result<(String, &str), String> {
    let usual_count = if line.starts_with('@') { 1 } else { 5 };
    let mut fields = Vec::new();
    let mut command = line;
    while !command.is_empty() {
        let (word, rest) = split_word(command);
        let is_field = fields.len() < usual_count || (5..7).contains(&fields.len()) && is_weekday_or_year(word);
        if !is_field {
            break;
        }
        fields.push(word);
        command = rest;
    }

    check_visible(&fields.concat(), "the schedule")?;
    // What a quote or an assignment contains may be meant.
    let program = command.split([' ', '\t', '\'', '"', '=']).next().unwrap_or_default();
    check_visible(program, "the word after the schedule")?;
    let schedule = join_fields(&fields, command)?;

    // To cronie, this option means that only a failure sends mail.
    if let ("-n", rest) = split_word(command) {
        command = rest;
    }
    Ok((schedule, command))
}

fn join_fields(fields: &[&str], command: &str) -> Result<String, &'static str> {
    let schedule = match fields[..] {
        ["@reboot"] => return Err("@reboot has no due time that machines could share; start that job separately"),
        // Any other message would quote the field, which may be the start of the command.
        _ if command.is_empty() || !fields.iter().all(|field| may_be_field(field)) => {
            return Err("the line is incomplete; write five fields and then a command");
        }
        [_, _, _, _, _, _] => {
            return Err("six fields begin with the second for some schedulers, and end with the year for others; \
                        write five, or seven with the second first and the year * last");
        }
        [_, _, _, _, _, _, "*"] => fields[..6].join(" "),
        [_, _, _, _, _, _, _] => return Err("a job can't be limited to a year; write * as the seventh field"),
        _ => fields.join(" "),
    };
    if schedule.contains('~') {
        return Err("a random time (~) would differ between machines; choose a fixed one");
    }
    Ok(schedule)
}

fn may_be_field(word: &str) -> bool {
    let is_path = word.starts_with('/') || word.starts_with("~/");
    !is_path && word.chars().all(|character| character.is_ascii_alphanumeric() || "*,-/?#~@+".contains(character))
}

/// Returns whether a word after the fifth is a further field, and not the command.
fn is_weekday_or_year(word: &str) -> bool {
    word.to_ascii_lowercase().split([',', '-', '/', '#']).all(|part| {
        let is_number = part.trim_end_matches('l').parse::<u32>().is_ok();
        let is_name = WEEKDAYS.iter().any(|name| part == *name || part == &name[..3]);
        is_number || is_name || ["*", "?"].contains(&part)
    })
}

/// A job's command, as the shell gets it.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Command {
    pub(super) text: String,
    /// Cron would end the command there.
    pub(super) has_bare_percent: bool,
    /// supercronic leaves `\%` to the shell, which keeps the backslash between quotes.
    pub(super) has_quoted_escape: bool,
}

/// Replaces each `\%` with `%`.
pub(super) fn unescape(written: &str) -> Command {
    let mut command = Command::default();
    let mut quoting = Quoting::default();
    let mut characters = written.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            command.has_bare_percent |= character == '%';
            quoting.note(character, command.text.ends_with('$'));
            command.text.push(character);
            continue;
        }
        let escaped = characters.next();
        if escaped == Some('%') {
            command.has_quoted_escape |= quoting.is_quoted();
        } else {
            command.text.push('\\');
        }
        command.text.extend(escaped);
    }
    command
}

/// Refuses a command, as it is `written`, that would not do what it seems to do. Its comment doesn't count.
pub(super) fn check_command(written: &str) -> Result<(), &'static str> {
    let mut quoting = Quoting::default();
    let mut is_in_background = false;
    let mut previous = ' ';
    let mut characters = written.chars();
    while let Some(character) = characters.next() {
        let is_bare = quoting.0.is_empty();
        if is_bare && character == '#' && " \t&;".contains(previous) {
            break;
        }
        if !BLANKS.contains(&character) {
            is_in_background = is_bare && character == '&' && !"&<>|".contains(previous);
        }
        if character == '\\' {
            check_backslash(characters.as_str(), &quoting)?;
            if quoting.0.last() != Some(&'\'') {
                characters.next();
            }
        }
        quoting.note(character, previous == '$');
        previous = character;
    }
    if is_in_background {
        return Err("the final & would end the run at once, and the command would go on without the lock; remove it, \
                    or add wait after it");
    }
    Ok(())
}

/// `rest` is what follows the backslash.
fn check_backslash(rest: &str, quoting: &Quoting) -> Result<(), &'static str> {
    // The next line can pass for a variable, as `--keep=30` does.
    if rest.trim().is_empty() {
        return Err("the command ends with \\, but cron doesn't join lines, so only this part would run; put it on \
                    one line");
    }
    let Some(after_pair) = rest.strip_prefix('\\') else { return Ok(()) };
    // Between double quotes, the shell reads one backslash like two, unless it can escape what follows.
    if quoting.0.last() == Some(&'"') && !after_pair.starts_with(['$', '`', '"', '\\']) {
        return Ok(());
    }
    Err("Debian's cron turns \\\\ into \\, but other schedulers keep both; write '\\' for each backslash that the \
         program should get, or move the command into a script")
}

/// Returns whether the first thing that a command does is to change its directory. It may load a profile before that,
/// or start a shell that does, as in `bash -l -c 'cd /app && …'`.
pub(super) fn begins_with_cd(command: &str) -> bool {
    let command = command.trim_start_matches(['(', '{', '\'', '"', ' ', '\t']);
    let (program, rest) = split_word(command);
    match program.rsplit('/').next().unwrap_or_default() {
        "." | "source" => {
            rest.split_once([';', '&']).is_some_and(|(_, next)| begins_with_cd(next.trim_start_matches('&')))
        }
        "sh" | "bash" | "dash" | "zsh" => {
            rest.split_once(['\'', '"']).is_some_and(|(flags, script)| flags.starts_with('-') && begins_with_cd(script))
        }
        _ => program.split([';', '&']).next() == Some("cd"),
    }
}

/// Returns a command without the redirections and pipes that say where its output goes.
pub(super) fn without_output(command: &str) -> &str {
    let work = command.split(['>', '|']).next().unwrap_or_default();
    work.trim_end_matches('&').trim_end_matches(" 2").trim_end()
}

/// The characters that will close the open quotes and substitutions.
#[derive(Default)]
struct Quoting(Vec<char>);

impl Quoting {
    fn note(&mut self, character: char, follows_dollar: bool) {
        match (self.0.last(), character) {
            (Some(&closing), _) if closing == character => _ = self.0.pop(),
            (Some('\''), _) | (Some('"'), '\'') => {}
            (_, '\'' | '"' | '`') => self.0.push(character),
            (_, '(') if follows_dollar => self.0.push(')'),
            _ => {}
        }
    }

    fn is_quoted(&self) -> bool {
        matches!(self.0.last(), Some('\'' | '"'))
    }
}
