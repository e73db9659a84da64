//! Draws `docs/top.svg` from the screen of the real program, if `PILOTMAN_TEST_DRAW` is set.

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;

use super::*;

const PICTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/top.svg");
/// The subcommand and arguments of each holder. The label `at` becomes its host name in the picture.
const HOLDERS: [&str; 5] = [
    "elect --label at=web-2 --value 10.0.0.12:8080 scheduler",
    "run --label at=db-1 --label job=cron backup",
    "run --label at=web-1 --label deploy=blue nightly-report",
    "run --label at=mail-1 --permits 2 smtp",
    "run --label at=mail-2 --permits 2 smtp",
];
const WAITERS: [&str; 3] = ["run -q nightly-report", "run -q nightly-report", "run -q --permits 2 smtp"];

/// A line of the screen, and the SVG attributes for its style.
type Line = (String, &'static str);

#[test]
fn picture_in_the_manual_matches_the_screen() {
    let should_draw = std::env::var_os("PILOTMAN_TEST_DRAW").is_some();
    let server = Node::start(&[]).unwrap();
    let command = |arguments: &str| {
        let mut command = command_for(&server.url(), &Vec::from_iter(arguments.split(' ')));
        command.args(["--", "sh", "-c", "echo held; exec sleep 600"]).stderr(Stdio::null());
        command
    };
    let _holders = HOLDERS.map(|arguments| {
        let holder = Running::start(command(arguments), "held");
        if should_draw {
            // Gives the holds different ages.
            thread::sleep(Duration::from_secs(3));
        }
        holder
    });
    let _waiters = WAITERS.map(|arguments| {
        let mut wrapper = command(arguments).stdout(Stdio::piped()).spawn().unwrap();
        Running { stdout: wrapper.stdout.take().unwrap(), wrapper, ready_text: String::new() }
    });
    // So wide that no host name is cut.
    let screen = Screen::of(command_for(&server.url(), &["top"]), 10, 200);
    until("the screen of docs/top.svg; if it has changed, CONTRIBUTING.md says how to draw it again", || {
        let mut lines = lines(screen.state.lock().unwrap().terminal.screen());
        let has_all_locks =
            lines[0].0.starts_with("4 held, 3 waiting") && lines.iter().any(|line| line.0.contains("leader: "));
        if !has_all_locks || replace_host_names(&mut lines).is_none() {
            return false;
        }
        lines[0].0 = lines[0].0.replace(&format!("127.0.0.1:{}", server.port()), "10.0.0.5");
        let drawn = draw(&lines);
        if should_draw {
            fs::write(PICTURE, &drawn).unwrap();
        }
        words(&drawn) == words(&fs::read_to_string(PICTURE).unwrap())
    });
}

/// Leaves out what differs from run to run: the numbers, their units, and the order of permits.
fn words(svg: &str) -> BTreeSet<&str> {
    svg.split(|c: char| !c.is_alphabetic()).filter(|word| word.len() > 1).collect()
}

fn lines(screen: &vt100::Screen) -> Vec<Line> {
    let line = |(row, text): (u16, String)| {
        let cell = screen.cell(row, (text.len() - text.trim_start().len()) as u16).unwrap();
        let style = match cell.fgcolor() {
            vt100::Color::Idx(3) => r##" fill="#e3b341""##,
            _ if cell.bold() => r#" font-weight="bold""#,
            _ if cell.dim() => r##" fill="#9198a1""##,
            _ => "",
        };
        (text.trim_end().to_owned(), style)
    };
    (0..).zip(screen.rows(0, 200)).map(line).collect()
}

/// Turns `on THIS-HOST at=web-1` into `on web-1`, and narrows the column by as much. Returns `None` if the
/// table has no header.
fn replace_host_names(lines: &mut [Line]) -> Option<()> {
    let surplus = format!("{} at=", pilotman::backend::host_name());
    let column_end = lines[1].0.find(" AS ")?;
    for (text, _) in &mut lines[1..] {
        if text.contains(&surplus) {
            *text = text.replacen(&surplus, "", 1);
        } else if text.starts_with("NAME") {
            text.replace_range(column_end - surplus.len()..column_end, "");
        }
    }
    Some(())
}

/// The picture has its own background, because a page's theme can't be seen from inside an image.
fn draw(lines: &[Line]) -> String {
    // A character of a monospaced font is about 0.6 times as wide as the font's size.
    let width = 32 + lines.iter().map(|(text, _)| text.len()).max().unwrap() * 17 / 2;
    let height = 24 + lines.len() * 20;
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="Menlo, Consolas, 'DejaVu Sans Mono', monospace" font-size="14" fill="#e6edf3" xml:space="preserve">
<!-- Generated from the screen of the program. See CONTRIBUTING.md. -->
<title>pilotman top</title>
<rect x="1" y="1" width="{}" height="{}" rx="8" fill="#161b22" stroke="#59636e"/>
"##,
        width - 2,
        height - 2
    );
    for (row, (text, style)) in lines.iter().enumerate().filter(|(_, (text, _))| !text.is_empty()) {
        // Some viewers collapse ordinary spaces despite `xml:space`.
        svg += &format!("<text x=\"16\" y=\"{}\"{style}>{}</text>\n", 27 + row * 20, text.replace(' ', "\u{a0}"));
    }
    svg + "</svg>\n"
}
