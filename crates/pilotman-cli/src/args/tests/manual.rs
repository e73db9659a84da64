//! Passes every `pilotman …` line of every page through the argument parser.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;

use crate::args::Cli;

/// Programs that take `pilotman` as the name of a crate, a file or an image.
const MENTIONS: [&str; 9] = ["cargo", "cd", "cp", "git", "install", "build", "scp", "COPY", "FROM"];

/// Text in a sentence that only looks like a call: a part of a stored format.
const NO_CALL: &str = "pilotman mutex";

/// A command line on a page.
#[derive(Debug)]
struct Call {
    /// The line on which its block begins.
    line: usize,
    /// The languages and notations in which it was found.
    kinds: Vec<&'static str>,
    words: Vec<String>,
}

/// Splits a script into commands and their words, without comments and redirections.
fn split(script: &str) -> Vec<(Vec<&'static str>, Vec<String>)> {
    #[derive(Default)]
    struct Level {
        kinds: Vec<&'static str>,
        words: Vec<String>,
        word: Option<String>,
        quote: Option<char>,
        is_redirected: bool,
    }
    let mut commands = Vec::new();
    let mut outer = Vec::new();
    let mut level = Level::default();
    let mut chars = script.chars().chain(['\n']).peekable();
    while let Some(c) = chars.next() {
        match (level.quote, c) {
            (Some(quote), _) if c == quote => level.quote = None,
            (None | Some('"'), '\\') => match chars.next() {
                Some('\n') => level.kinds.push("continuation"),
                escaped => level.word.get_or_insert_default().extend(escaped),
            },
            (None | Some('"'), '$' | '<') if chars.next_if_eq(&'(').is_some() => {
                level.word.get_or_insert_default().push('$');
                outer.push(std::mem::take(&mut level));
                level.kinds.push("substitution");
            }
            (None, '\'' | '"') => {
                level.quote = Some(c);
                level.word = level.word.take().or(Some(String::new()));
            }
            (None, '#') if level.word.is_none() => while chars.next_if(|c| *c != '\n').is_some() {},
            (None, '<' | '>') => {
                level.words.extend(level.word.take().filter(|word| word != "2"));
                level.is_redirected = true;
                chars.next_if_eq(&'&');
            }
            (None, ' ' | '\t' | '\n' | ';' | '&' | '|' | '(' | ')') => {
                level.words.extend(level.word.take().filter(|_| !std::mem::take(&mut level.is_redirected)));
                if !matches!(c, ' ' | '\t') {
                    let Level { kinds, words, .. } = std::mem::take(&mut level);
                    commands.push((kinds, words));
                }
                if c == ')' {
                    level = outer.pop().unwrap_or_default();
                }
            }
            _ => level.word.get_or_insert_default().push(c),
        }
    }
    commands
}

/// Finds the calls among the words of one command, including those in its job and in `sh -c '…'`.
fn calls_in_words(words: &[String], line: usize, kinds: &[&'static str]) -> Vec<Call> {
    let mut calls = Vec::new();
    for (at, word) in words.iter().enumerate() {
        let before = at.checked_sub(1).map_or("", |at| &words[at]);
        let is_program = matches!(word.rsplit(['/', '\\']).next(), Some("pilotman" | "pilotman.exe"));
        let is_alias = before == "cargo";
        if is_program && (is_alias || !words[..at].iter().any(|word| MENTIONS.contains(&word.as_str()))) {
            let kinds = kinds.iter().copied().chain(is_alias.then_some("cargo")).collect();
            calls.push(Call { line, kinds, words: words[at..].to_vec() });
        } else if before.starts_with('-') && before.ends_with('c') && word.contains(' ') {
            calls.extend(calls_in_script(word, line, &["nested"]));
        }
    }
    calls.retain(|call| call.words.len() > 1);
    calls
}

fn calls_in_script(script: &str, line: usize, kinds: &[&'static str]) -> Vec<Call> {
    split(script).iter().flat_map(|(more, words)| calls_in_words(words, line, &[kinds, more].concat())).collect()
}

/// Returns the items of each `[a, "b c"]` in the text.
fn lists(text: &str) -> Vec<Vec<String>> {
    let items = |list: &str| {
        let mut is_quoted = false;
        let items = list.split(|c| {
            is_quoted ^= matches!(c, '"' | '\'');
            c == ',' && !is_quoted
        });
        items.map(|item| item.trim().trim_matches(['"', '\'']).to_owned()).collect()
    };
    text.split('[').skip(1).filter_map(|rest| rest.split_once(']')).map(|(list, _)| items(list)).collect()
}

fn calls_in_block(info: &str, code: &str, line: usize) -> Vec<Call> {
    let lines = |keep: &dyn Fn(&str) -> Option<&str>| code.lines().filter_map(keep).collect::<Vec<_>>().join("\n");
    let script = |script: &str, kind| calls_in_script(script, line, &[kind]);
    let outside_lists = || lines(&|line| Some(line).filter(|line| !line.contains('[')));
    let mut calls = match info.split(',').next().unwrap() {
        _ if code.lines().any(|line| line.starts_with("$ ")) => script(
            &code.replace("\\\n", "").lines().filter_map(|line| line.strip_prefix("$ ")).collect::<Vec<_>>().join("\n"),
            "prompt",
        ),
        "rust" | "text" | "toml" | "sql" => Vec::new(),
        "crontab" => script(code, "crontab"),
        "ini" => script(
            &lines(&|line| {
                Some(line.strip_prefix("Exec").and_then(|rest| rest.split_once('=')).map_or(line, |(_, value)| value))
            }),
            "unit",
        ),
        "powershell" => {
            // A task has its program in one string, and all its arguments in another.
            let code = code.replace('\\', "/").replace("`\n", "").replace("`\"", "\\\"");
            let unpack = |(_, words): (_, Vec<String>)| match words.iter().position(|word| word == "-Argument") {
                Some(at) => script(&format!("'{}' {}", words[at - 1], words[at + 1]), "powershell"),
                None => calls_in_words(&words, line, &["powershell"]),
            };
            split(&code).into_iter().flat_map(unpack).collect()
        }
        "dockerfile" => {
            // Docker appends CMD to ENTRYPOINT.
            let mut calls = calls_in_words(&lists(code).concat(), line, &["dockerfile"]);
            calls.extend(script(&outside_lists(), "dockerfile"));
            calls
        }
        "yaml" => {
            assert!(
                !code.lines().any(|line| line.trim() == "- pilotman"),
                "write the command as [pilotman, …]:\n{code}"
            );
            let mut calls: Vec<_> =
                lists(code).iter().flat_map(|words| calls_in_words(words, line, &["yaml"])).collect();
            calls.extend(script(
                &lines(&|line| Some(line).filter(|line| !line.contains("[pilotman,") && !line.contains("name: "))),
                "yaml",
            ));
            calls
        }
        _ => script(code, "shell"),
    };
    for call in &mut calls {
        call.kinds.extend(info.contains("no_run").then_some("no_run"));
    }
    calls
}

fn calls_on_page(page: &str) -> Vec<Call> {
    let mut calls = Vec::new();
    let mut lines = (1..).zip(page.lines());
    while let Some((line, text)) = lines.next() {
        if let Some(info) = text.trim_start().strip_prefix("```") {
            let code = lines.by_ref().map(|(_, text)| text.trim_start()).take_while(|text| !text.starts_with("```"));
            calls.extend(calls_in_block(info, &code.collect::<Vec<_>>().join("\n"), line));
        } else {
            let spans = text.split('`').skip(1).step_by(2).filter(|span| !span.starts_with(NO_CALL));
            let spans = spans.filter(|span| span.trim_start_matches("cargo ").starts_with("pilotman "));
            calls.extend(spans.flat_map(|span| calls_in_script(span, line, &["prose"])));
        }
    }
    calls
}

/// Returns the parser's complaint, if it has one.
fn complaint(call: &Call) -> Option<String> {
    let is_prose = call.kinds.contains(&"prose");
    let mut words = call.words.clone();
    for at in 1..words.len() {
        words[at] = match words[at - 1].as_str() {
            _ if !(words[at].starts_with('$') || is_prose && words[at].starts_with(char::is_uppercase)) => continue,
            "--lease-id" => format!("pm1-{:032}", 1),
            "--schedule" => "@daily".into(),
            _ if at == 1 => "help".into(),
            _ => "1".into(),
        };
    }
    let error = Cli::read(words).err()?;
    let is_mistake = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => false,
        ErrorKind::UnknownArgument | ErrorKind::ArgumentConflict => true,
        ErrorKind::InvalidSubcommand => call.words[1].starts_with(char::is_lowercase),
        // A sentence may name only a part of a call.
        _ => !is_prose,
    };
    is_mistake.then(|| error.to_string().lines().next().unwrap().to_owned())
}

fn pages(directory: &Path) -> Vec<PathBuf> {
    let is_skipped = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.starts_with('.') || name == "target" || name == "node_modules"
    };
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).filter(|path| !is_skipped(path));
    let all = paths.flat_map(|path| if path.is_dir() { pages(&path) } else { vec![path] });
    all.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

#[test]
fn every_command_line_of_the_manual_is_accepted() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let mut kinds = BTreeSet::new();
    let mut refused = Vec::new();
    for page in pages(root) {
        for call in calls_on_page(&fs::read_to_string(&page).unwrap()) {
            let place = format!("{}:{}", page.strip_prefix(root).unwrap().display(), call.line);
            refused.extend(complaint(&call).map(|why| format!("{place}: {}\n    {why}", call.words.join(" "))));
            kinds.extend(call.kinds);
        }
    }
    assert!(refused.is_empty(), "\n{}", refused.join("\n"));
    let all =
        "cargo continuation crontab dockerfile nested no_run powershell prompt prose shell substitution unit yaml";
    assert_eq!(Vec::from_iter(kinds).join(" "), all, "some kind of line is no longer found");
}

#[test]
fn wrong_option_is_found_in_each_notation() {
    for (info, code) in [
        ("sh", "A=b pilotman run \\\n  OPTION x -- job >log 2>&1 # it's fine"),
        ("sh,no_run", "id=\"$(pilotman acquire --lease-id \"$(cat id)\" --for 1h OPTION x)\" || exit"),
        ("sh", "pilotman run x -- sh -c 'cd /; pilotman wait OPTION y'"),
        ("sh", "cargo add pilotman --features redis && cargo pilotman run OPTION x job"),
        ("text,output", "$ pilotman run OPTION x job\npilotman says hello"),
        ("crontab", "0 3 * * * /bin/pilotman run --schedule '0 3 * * *' OPTION x job"),
        ("ini", "[Service]\nExecStart=pilotman run OPTION x job"),
        ("dockerfile", "ENTRYPOINT [\"pilotman\", \"run\", \"OPTION\", \"x\", \"--\"]\nCMD [\"job\"]"),
        ("dockerfile", "CMD pilotman run OPTION x job"),
        ("powershell", "New-Action -Execute 'C:\\a b\\pilotman.exe' `\n -Argument \"run OPTION `\"x y`\" job\""),
        ("yaml", "command: [pilotman, run, \"--schedule=0 3,4 * * *\", OPTION, x, job]"),
        ("yaml", "- run: pilotman run OPTION x job"),
    ] {
        for (option, complaints) in [("--quiet", 0), ("--silent", 1)] {
            let page = format!("```{info}\n{code}\n```\nUse `pilotman jobs OPTION NAME`.").replace("OPTION", option);
            let calls = calls_on_page(&page);
            assert_eq!(calls.iter().filter_map(complaint).count(), 2 * complaints, "{calls:#?}");
        }
    }
}
