//! Translates what other schedulers accept.
//!
//! A job's record holds its schedule, and other machines parse it. So these forms are rewritten, and a record has only
//! the one dialect that every release reads.

const WEEKDAYS: [&str; 7] = ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"];
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const SYSTEMD_NAMES: [&str; 8] =
    ["minutely", "hourly", "daily", "weekly", "monthly", "quarterly", "yearly", "annually"];

/// One field of an expression.
struct Field {
    first: u32,
    last: u32,
    /// The time after which the field starts over.
    cycle: &'static str,
}

/// From the last field to the first, because the second is optional.
const FIELDS_BACKWARDS: [Field; 6] = [
    Field { first: 0, last: 6, cycle: "week" },
    Field { first: 1, last: 12, cycle: "year" },
    Field { first: 1, last: 31, cycle: "month" },
    Field { first: 0, last: 23, cycle: "day" },
    Field { first: 0, last: 59, cycle: "hour" },
    Field { first: 0, last: 59, cycle: "minute" },
];

/// Returns the same five or six fields in plain syntax.
pub(super) fn translate(texts: &[&str]) -> Vec<String> {
    let mut translated: Vec<_> = texts.iter().map(|text| text.to_ascii_lowercase()).collect();
    if matches!(texts.len(), 5 | 6) {
        for (text, field) in translated.iter_mut().rev().zip(&FIELDS_BACKWARDS) {
            *text = text.split(',').map(|item| field.translate(item)).collect::<Vec<_>>().join(",");
        }
    }
    translated
}

impl Field {
    /// Translates one item of a list.
    fn translate(&self, item: &str) -> String {
        let mut item = item.to_owned();
        for name in WEEKDAYS.iter().chain(&MONTHS) {
            item = item.replace(name, &name[..3]);
        }
        // To cronie, a range of weekdays may end with Sunday as 0.
        if let Some(start) = item.strip_suffix("-0").filter(|start| self.cycle == "week" && *start != "0") {
            return format!("{start}-7");
        }
        match item.split_once('/') {
            Some(("*", "1")) => "*".to_owned(),
            Some((start, step)) if !start.is_empty() && start.chars().all(char::is_alphanumeric) => {
                format!("{start}-{}/{step}", self.last)
            }
            _ => item,
        }
    }

    /// Checks one item of a list.
    fn explain_misleading(&self, item: &str) -> Option<String> {
        let Self { first, last, cycle } = self;
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        // croner 5.1 reads `sun` at the end of a range as 7, and cron as 0.
        if range.strip_suffix("-sun").is_some_and(|start| start.parse() == Ok(0)) {
            return Some(format!(
                "'{item}' in the schedule spans the whole week, but in cron only Sunday; write sun or 0-6"
            ));
        }
        (step.parse::<u32>().ok()? > last - first + 1).then(|| {
            format!(
                "'{item}' in the schedule matches once in each {cycle}, because a step starts over with the {cycle}; \
                 use a step in a larger field, or list the times"
            )
        })
    }
}

/// Returns why an expression is in the syntax of another scheduler, and what to write instead.
pub(super) fn foreign_syntax(expression: &str) -> Option<(&'static str, &'static str)> {
    let first = expression.split(' ').next()?;
    if first == "@every" {
        let why = "uses @every, which counts from the start of a process, so machines would not agree on it";
        return Some((why, "write fixed times, such as '*/15 * * * *' for every quarter of an hour"));
    }
    let is_systemd = expression.contains(':') || expression.contains("*-") || SYSTEMD_NAMES.contains(&first);
    is_systemd.then_some((
        "is in the syntax of systemd's OnCalendar",
        "write it as in a crontab: 'Mon *-*-* 03:30' is '30 3 * * mon', and 'daily' is '@daily'",
    ))
}

/// Returns why an expression is due at other times than it seems to be, and what to write instead.
///
/// The parser accepts these forms, because the records of jobs may hold them.
pub(super) fn misleading_item(expression: &str) -> Option<String> {
    let mut fields = expression.rsplit(' ').zip(&FIELDS_BACKWARDS);
    fields.find_map(|(text, field)| text.split(',').find_map(|item| field.explain_misleading(item)))
}
