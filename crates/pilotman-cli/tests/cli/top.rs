//! Tests `pilotman top` on a pseudo-terminal.

mod picture;

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::fd::AsRawFd;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::*;
use crate::table::many_names::{add_free_rows, behind_proxy};
use nix::sys::signal::Signal;
use nix::sys::termios::{LocalFlags, tcgetattr};
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::{mysql, shared};
use serde_json::Value;

/// A `pilotman top` process on a terminal, and the content of its screen.
struct Screen {
    top: Child,
    keyboard: File,
    state: Arc<Mutex<TerminalState>>,
}

struct TerminalState {
    terminal: vt100::Parser,
    /// All bytes that the terminal received.
    received: Vec<u8>,
}

impl Screen {
    fn start(url: &str, arguments: &[&str]) -> Self {
        Self::of(command_for(url, &[&["top", "--interval", "200ms"], arguments].concat()), 24, 80)
    }

    fn of(mut command: Command, rows: u16, columns: u16) -> Self {
        command.env("TERM", "xterm-256color").env_remove("NO_COLOR");
        let (top, keyboard) = on_terminal(command, Some((rows, columns)));
        let state = Arc::new(Mutex::new(TerminalState {
            terminal: vt100::Parser::new(size(rows), size(columns), 0),
            received: Vec::new(),
        }));
        let (mut from, to) = (keyboard.try_clone().unwrap(), state.clone());
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                let mut state = to.lock().unwrap();
                state.terminal.process(&buffer[..length]);
                state.received.extend(&buffer[..length]);
            }
        });
        Self { top, keyboard, state }
    }

    fn text(&self) -> String {
        self.state.lock().unwrap().terminal.screen().contents()
    }

    /// Waits until the screen meets a condition, and returns its text.
    fn expect(&self, what: &str, condition: impl Fn(&str) -> bool) -> String {
        let start = Instant::now();
        loop {
            let text = self.text();
            if condition(&text) {
                return text;
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "{what} did not appear:\n{text}");
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn expect_text(&self, text: &str) -> String {
        self.expect(text, |screen| screen.contains(text))
    }

    fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    fn resize(&self, rows: u16, columns: u16) {
        self.state.lock().unwrap().terminal.screen_mut().set_size(size(rows), size(columns));
        let size = nix::pty::Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        #[expect(unsafe_code, reason = "a system call without a safe wrapper")]
        // SAFETY: the call reads a structure of the right type, which outlives the call.
        let result = unsafe { nix::libc::ioctl(self.keyboard.as_raw_fd(), nix::libc::TIOCSWINSZ, &size) };
        assert_eq!(result, 0);
    }

    /// Waits for the exit, and checks that the terminal is restored.
    fn finish(mut self) -> ExitStatus {
        until("the exit", || self.top.try_wait().unwrap().is_some());
        let is_restored = || {
            let flags = tcgetattr(&self.keyboard).unwrap().local_flags;
            let state = self.state.lock().unwrap();
            let screen = state.terminal.screen();
            flags.contains(LocalFlags::ICANON | LocalFlags::ECHO) && !screen.alternate_screen() && !screen.hide_cursor()
        };
        until("a usable terminal", is_restored);
        self.top.wait().unwrap()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = self.top.kill();
        let _ = self.top.wait();
    }
}

fn size(number: u16) -> NonZero<u16> {
    NonZero::new(number).unwrap()
}

fn command_for(url: &str, arguments: &[&str]) -> Command {
    let mut command = pilotman_command(arguments);
    command.env("PILOTMAN_BACKEND", url);
    command
}

fn hold(url: &str, name: &str) -> Running {
    let command = ["run", "--label", "deploy=blue", name, "--", "sh", "-c", "echo held; exec sleep 600"];
    Running::start(command_for(url, &command), "held")
}

/// Checks that the view keeps its content during an outage, handles key presses, and recovers.
fn assert_view_survives_restart<S>(
    url: &str,
    mut server: S,
    kill: impl Fn(&mut S) -> std::io::Result<ExitStatus>,
    restart: impl Fn(&mut S) -> std::io::Result<()>,
) {
    let old_holder = hold(url, "nightly");
    let mut screen = Screen::start(url, &[]);
    let text = screen.expect_text("nightly");
    assert!(text.contains("deploy=blue") && text.contains("1 held"), "{text}");
    kill(&mut server).unwrap();
    let text = screen.expect_text("has not answered for");
    assert!(text.contains("nightly"), "the last snapshot stays visible:\n{text}");
    screen.press("s");
    screen.expect_text("sort=oldest");
    restart(&mut server).unwrap();
    drop(old_holder);
    let _new_holder = hold(url, "migration");
    let text = screen.expect("the new holder", |text| text.contains("migration") && !text.contains("has not answered"));
    assert!(text.contains("1 held"), "{text}");
    screen.press("q");
    assert!(screen.finish().success());
}

#[test]
fn view_survives_restart_of_redis() {
    let server = Node::start(&[]).unwrap();
    let url = format!("{}?lease=6s&operation-timeout=3s", server.url());
    assert_view_survives_restart(&url, server, Node::kill, Node::restart);
}

#[test]
fn view_survives_restart_of_postgres() {
    let server = Postgres::start(&[]).unwrap();
    let url = server.url();
    assert_view_survives_restart(&url, server, Postgres::kill, Postgres::restart);
}

/// Each page and each record is quick, but all of them take longer than a silence may.
#[test]
fn long_listing_is_no_outage_in_real_time() {
    let server = Postgres::start(&[]).unwrap();
    add_free_rows(&server.url(), &|sql| server.sql(sql), 12_000);
    let (proxy, url) = behind_proxy(&server.url());
    proxy.delay(Duration::from_millis(30), Duration::ZERO);
    let mut screen = Screen::start(&with_option(&url, "scope=lease"), &["--all"]);
    screen.expect_text("invoice:");
    let received = String::from_utf8_lossy(&screen.state.lock().unwrap().received).into_owned();
    assert!(!received.contains("answered"), "{received}");
    screen.press("q");
    assert!(screen.finish().success());
}

#[test]
fn hung_server_does_not_block_keyboard_input() {
    let mut server = Node::start(&[]).unwrap();
    let _holder = hold(&server.url(), "nightly");
    let mut screen = Screen::start(&server.url(), &[]);
    screen.expect_text("nightly");
    server.freeze().unwrap();
    screen.expect_text("has not answered for");
    // `\x1b[B` is the Down key, and `\x03` is Ctrl-C.
    screen.press("r\x1b[B");
    screen.expect_text("pid ");
    screen.press("\x03");
    assert!(screen.finish().success());
    server.thaw().unwrap();
}

#[test]
fn file_locks_are_shown_at_any_terminal_size() {
    let scratch = Scratch::new();
    let _holder = hold(&scratch.url(), "nightly");
    scratch.run(&["run", "free one", "--", "true"]);
    let mut screen = Screen::start(&scratch.url(), &[]);
    let text = screen.expect_text("nightly");
    assert!(text.contains("(sh) deploy=blue") && !text.contains("free one") && !text.contains("LOST"), "{text}");
    screen.resize(50, 160);
    // The LOST column is empty, and only a wide terminal shows empty columns.
    let text = screen.expect_text("LOST");
    assert!(text.contains("1 held") && text.lines().count() == 50, "{text}");
    screen.resize(3, 12);
    screen.expect("the resized view", |text| text.lines().count() <= 3);
    screen.resize(24, 80);
    screen.press("a");
    screen.expect_text("free one");
    screen.press("/NIGHT\r");
    screen.expect("the filtered lock", |text| !text.contains("free one") && text.contains("nightly"));
    signal(screen.top.id() as i32, Signal::SIGTERM);
    let status = screen.finish();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(Signal::SIGTERM as i32));
}

#[test]
fn long_names_stay_apart_and_show_their_leaders() {
    let scratch = Scratch::new();
    let elect = |region: &str| {
        let name = format!("nightly-report:all-customers:with-attachments:{region}");
        let command = ["elect", "--label", "deploy=blue-and-green-and-red", "--value", "10.0.0.5:80", &name];
        Running::start(scratch.pilotman(&[&command[..], &["sh", "-c", "echo held; exec sleep 600"]].concat()), "held")
    };
    let _leaders = ["eu-west-1", "eu-west-2"].map(elect);
    let screen = Screen::start(&scratch.url(), &[]);
    screen.expect("two names with a marked cut", |text| {
        let is_shown = |end| {
            text.lines()
                .any(|line| line.split(' ').next().unwrap().split_once('…').is_some_and(|cut| cut.1.ends_with(end)))
        };
        is_shown(":eu-west-1") && is_shown(":eu-west-2") && text.matches("leader: 10.0.0.5:80").count() == 2
    });
}

#[test]
fn untrusted_escape_sequences_never_reach_terminal() {
    let server = Node::start(&[]).unwrap();
    // Another program could write this value.
    let owner = "host\x1b]0;title\x07 deploy=\x1b[31mred\u{202e}:42:0000000000000007";
    let value = format!("pm:{:032x}:1798145259946731:0:{owner}", 7);
    server.cli(&["SET", "evil\x1b[2J\u{9b}name", &value, "PX", "600000"]).unwrap();
    let mut screen = Screen::start(&server.url(), &[]);
    let text = screen.expect_text("evil");
    assert!(text.contains(r"evil\u{1b}[2J\u{9b}name") && text.contains(r"host\u{1b}]0;title"), "{text}");
    screen.press("\x1b[B");
    screen.expect_text("held for ");
    screen.press("q");
    let state = screen.state.clone();
    screen.finish();
    let received = String::from_utf8_lossy(&state.lock().unwrap().received).into_owned();
    for injected in ["\x1b]0;", "\x07", "\x1b[31mred", "\u{202e}", "\u{9b}", "\x1b[2Jname"] {
        assert!(!received.contains(injected), "{injected:?} in {received:?}");
    }
}

#[test]
fn view_names_its_server_without_the_password() {
    let server = Node::start(&["--user", "app", "on", ">hunter2", "~*", "&*", "+@all"]).unwrap();
    let address = format!("127.0.0.1:{}", server.port());
    let text = Screen::start(&format!("redis://app:hunter2@{address}"), &[]).expect_text(&address);
    assert!(!text.contains("hunter2"), "{text}");
}

#[test]
fn colours_are_left_out_on_request() {
    let server = shared("redis").unwrap();
    let name = format!("cli-{}-colours", std::process::id());
    let _holder = hold(server.url(), &name);
    let mut waiter = command_for(server.url(), &["run", "-q", &name, "--", "true"]).spawn().unwrap();
    for (arguments, has_color) in [(&[][..], true), (&["--no-color"], false)] {
        let mut screen = Screen::start(server.url(), &[arguments, &[&name]].concat());
        screen.expect_text("1 waiting");
        screen.press("q");
        let state = screen.state.clone();
        screen.finish();
        let received = String::from_utf8_lossy(&state.lock().unwrap().received).into_owned();
        // Either escape sequence selects yellow.
        assert_eq!(received.contains("\x1b[33m") || received.contains("38;5;3"), has_color, "{received:?}");
    }
    let _ = waiter.kill();
    let _ = waiter.wait();
}

#[test]
fn json_has_one_object_per_snapshot() {
    let mut server = Node::start(&[]).unwrap();
    let url = server.url();
    let _holder = hold(&url, "nightly");
    let output = command_for(&url, &["top", "--once", "--json"]).output().unwrap();
    let snapshot: Value = serde_json::from_str(out(&output).trim_end()).unwrap();
    assert_eq!((&snapshot["backend"], &snapshot["locks"][0]["name"]), (&"redis".into(), &"nightly".into()));
    assert!(snapshot["locks"][0]["holders"][0]["owner"].as_str().unwrap().contains("deploy=blue"), "{snapshot}");
    assert!(out(&command_for(&url, &["top", "--once"]).output().unwrap()).contains("nightly"));

    let mut snapshots = Running::start(command_for(&url, &["top", "--json", "--interval", "100ms"]), "{");
    server.kill().unwrap();
    let mut next = || serde_json::from_str::<Value>(&snapshots.next_line().unwrap()).unwrap();
    until("an outage", || next()["error"].is_string());
    server.restart().unwrap();
    until("a recovery", || next()["locks"].is_array());
    server.kill().unwrap();
    assert_eq!(code(&command_for(&url, &["top", "--once"]).output().unwrap()), 69);
}

#[test]
fn backend_that_cannot_list_locks_requires_names() {
    let server = shared("mariadb").unwrap();
    let name = format!("cli-{}-top", std::process::id());
    let _holder = hold(server.url(), &name);
    // A cluster never can. This MariaDB could with a setting and a grant.
    let silent = std::net::TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let cluster = format!("redis-cluster://{}", silent.local_addr().unwrap());
    for (url, status, advice) in [(&*cluster, 64, "pilotman top NAME..."), (server.url(), 78, "or name the locks")] {
        let refused = command_for(url, &["top", "--once"]).output().unwrap();
        assert!(code(&refused) == status && err(&refused).contains(advice), "{refused:?}");
    }
    let mut screen = Screen::start(server.url(), &[&name, "free"]);
    let text = screen.expect_text("1 held");
    assert!(text.contains(&name) && text.contains("nobody"), "{text}");
    screen.press("q");
    assert!(screen.finish().success());
}

/// MySQL doesn't claim the capability `list`, so the command has to ask the server.
#[test]
fn mariadb_that_shows_its_locks_needs_no_names() {
    let server = shared("mariadb").unwrap();
    let name = format!("cli-{}-listed", std::process::id());
    let _holder = hold(server.url(), &name);
    let (_, address) = server.url().split_once('@').unwrap();
    let admin = format!("mysql://{}:{}@{address}", mysql::ADMIN, mysql::ADMIN_PASSWORD);
    for arguments in [&["top", "--once"][..], &["list"]] {
        let listed = command_for(&admin, arguments).output().unwrap();
        assert!(code(&listed) == 0 && out(&listed).contains(&name), "{listed:?}");
    }
}

#[test]
fn invalid_options_are_refused() {
    let scratch = Scratch::new();
    for (arguments, expected) in [
        (&["top"][..], "not a terminal; use --once"),
        (&["top", "--once", "--interval", "1ms"], "at least 100ms"),
        (&["top", "--once", "-s"], "require a name"),
    ] {
        let refused = scratch.run(arguments);
        assert_eq!(code(&refused), 64, "{refused:?}");
        assert!(err(&refused).contains(expected), "{refused:?}");
    }
}
