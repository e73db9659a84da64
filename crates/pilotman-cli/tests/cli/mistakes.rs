//! Tests what the command says about ordinary mistakes in URLs, names, ticks and secrets.

use crate::common::*;

/// Runs a job with the URL in the environment. Returns the exit status and the messages.
fn run_on(url: &str, arguments: &[&str]) -> (i32, String) {
    let mut command = pilotman_command(&[&["run"], arguments, &["--", "true"]].concat());
    let output = command.env("PILOTMAN_BACKEND", url).output().unwrap();
    (code(&output), err(&output))
}

#[test]
fn suspicious_name_gets_a_warning() {
    let scratch = Scratch::new();
    for (arguments, shown) in
        [(&["nightly "][..], "'nightly '"), (&["job-$HOST"], "'job-$HOST'"), (&["--all", "a,${B}"], "'${B}'")]
    {
        let (status, message) = run_on(&scratch.url(), &[&["-n"], arguments].concat());
        assert!(status == 0 && message.contains("warning") && message.contains(shown), "{message}");
    }
    assert_eq!(run_on(&scratch.url(), &["nightly backup"]), (0, String::new()));
}

#[test]
fn period_without_a_unit_gets_a_warning_and_means_seconds() {
    let scratch = Scratch::new();
    for (period, suffix) in [("24", "_24s\n"), ("24s", "_24s\n"), ("hour", "_1h\n")] {
        let output = scratch.run(&["run", "--once-per", period, period, "printenv", "PILOTMAN_TICK"]);
        assert!(out(&output).ends_with(suffix), "{output:?}");
        assert_eq!(err(&output).contains("means 24 seconds"), period == "24", "{output:?}");
    }
}

#[test]
fn too_many_names_are_refused_before_any_is_locked() {
    let scratch = Scratch::new();
    let names = |count: u32| (0..count).map(|number| number.to_string()).collect::<Vec<_>>().join(",");
    let (status, message) = run_on(&scratch.url(), &["--all", &names(12_000)]);
    assert!(status == 64 && message.contains("12000 names, but the limit is 10081"), "{message}");
    assert!(!scratch.path("locks").exists());
    if cfg!(feature = "memory") {
        assert_eq!(run_on("memory://", &["--all", &names(10_081)]).0, 0);
    }
}

#[test]
fn everyday_mistakes_are_explained_in_the_terms_of_the_command() {
    let scratch = Scratch::new();
    let [typo, no_time] = ["leese=10s", "hold-at-most=0"].map(|option| with_option(&scratch.url(), option));
    for (line, status, expected) in [
        (&["run", "--", "./backup.sh"][..], 64, "the name is missing"),
        (&["elect", "--", "./backup.sh"], 64, "the name is missing"),
        (&["run", "--", "./backup.sh", "--full"], 64, "the name is missing"),
        (&["run", "x", "--", "--full"], 127, "was not found\n"),
        (&["run", "./backup.sh"], 64, "give both a name and a command"),
        (&["elect", "x", "--"], 64, "give both a name and a command"),
        (&["run", "--", "-x", "echo"], 0, ""),
        (&["run", "--lease", "5s", "x", "true"], 78, "; remove --lease; `run --at-most` limits"),
        (&["elect", "--lease", "5s", "x", "true"], 78, "; remove --lease; `run --at-most` limits"),
        (&["--backend", &no_time, "run", "x", "true"], 78, "hold-at-most is zero"),
        (&["--backend", &typo, "list"], 78, "'leese' is unknown; did you mean 'lease'?\n"),
        (&["--backend", "/var/lock/x", "list"], 78, "as in file:///var/lock/jobs\n"),
        #[cfg(feature = "memory")]
        (&["--backend", "memory://", "acquire", "--for", "8d", "x"], 78, "8 days is outside"),
        #[cfg(feature = "memory")]
        (&["--backend", "memory://?hold-at-most=1h", "acquire", "--for", "90m", "x"], 78, "1 hour 30 minutes is"),
    ] {
        let output = scratch.run(line);
        assert!(code(&output) == status && err(&output).contains(expected), "{line:?}: {output:?}");
    }
}

#[test]
fn message_breaks_between_words_only_on_a_terminal() {
    use std::io::Read;

    // `list` prints its message itself, and `run` through a thread.
    for line in [&["--backend", "/x", "list"][..], &["--backend", "/x", "run", "x", "true"]] {
        let logged = err(&pilotman_command(line).output().unwrap());
        assert_eq!(logged.lines().count(), 1, "{logged}");
        let (mut child, mut terminal) = on_terminal(pilotman_command(line), Some((24, 80)));
        let mut shown = Vec::new();
        // The read ends with an error when the command has closed the terminal.
        let _ = terminal.read_to_end(&mut shown);
        child.wait().unwrap();
        let shown = String::from_utf8(shown).unwrap();
        assert!(logged.len() > 80 && shown.lines().all(|line| line.len() <= 80), "{shown}");
        assert!(shown.split_whitespace().eq(logged.split_whitespace()), "{shown}");
    }
}

#[test]
fn help_of_elect_names_only_its_own_options() {
    let help = out(&pilotman_command(&["elect", "--help"]).output().unwrap());
    let (options, statuses) = help.split_once("Exit status:").unwrap();
    let named: Vec<_> = statuses.split_whitespace().filter(|word| word.starts_with("--")).collect();
    assert!(!named.is_empty() && named.iter().all(|option| options.contains(option)), "{help}");
}

#[cfg(feature = "redis")]
mod redis {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use pilotman_testkit::servers::redis::Node;

    use super::*;

    #[test]
    fn rest_of_a_secret_is_never_printed() {
        for url in [
            "redis://127.0.0.1:1?password=correct&horsebattery",
            "redis://127.0.0.1:1?password=correct&db=1&horsebattery=$staple",
            "redis://127.0.0.1:1?horsebattery&staple@127.0.0.1",
            "redlock://?node=redis://127.0.0.1:1?password=correct&horsebattery",
        ] {
            let (status, message) = run_on(url, &["x"]);
            assert!(status == 78 && message.contains("%26"), "{url}: {message}");
            assert!(!["correct", "horse", "staple"].iter().any(|word| message.contains(word)), "{message}");
        }
        let (_, message) = run_on("redis://127.0.0.1:1?leese=1s&password=correct", &["x"]);
        assert!(message.contains("'leese' is unknown"), "{message}");
    }

    #[test]
    fn empty_list_of_jobs_names_its_backend_without_the_password() {
        let node = Node::start(&[]).unwrap();
        node.connect().unwrap().call(&["CONFIG", "SET", "requirepass", "hunter2"]).unwrap();
        let url = format!("redis://:hunter2@127.0.0.1:{}", node.port());
        let output = pilotman_command(&["jobs"]).env("PILOTMAN_BACKEND", &url).output().unwrap();
        let expected = format!("{} from PILOTMAN_BACKEND\n", url.replace("hunter2", "***"));
        assert!(code(&output) == 0 && err(&output).ends_with(&expected), "{output:?}");
    }

    #[test]
    fn waiter_is_told_the_process_and_status_the_owner_id_too() {
        let (scratch, node) = (Scratch::new(), Node::start(&[]).unwrap());
        let job = r#"echo "$PILOTMAN_OWNER"; "$0" status x; env -u PILOTMAN_HELD "$0" run -v -w 1s x true"#;
        let mut holder = scratch.pilotman(&["run", "x", "--", "sh", "-c", job, env!("CARGO_BIN_EXE_pilotman")]);
        holder.env("PILOTMAN_BACKEND", node.url());
        // On a busy machine, the waiter may give up asking for the holder.
        until("the waiter names the holder", || {
            let output = holder.output().unwrap();
            let printed = out(&output);
            let (id, status) = printed.split_once('\n').unwrap();
            assert!(status.contains(id) && !err(&output).contains(id), "{output:?}");
            err(&output).contains("waiting for 'x', held by pid ")
        });
    }

    #[test]
    fn semaphore_on_a_quorum_is_refused_without_rust_names() {
        let nodes = [(); 3].map(|()| TcpListener::bind(pilotman_testkit::net::free_address()).unwrap());
        let hosts = nodes.each_ref().map(|node| node.local_addr().unwrap().to_string()).join(",");
        let (status, message) = run_on(&format!("redlock://{hosts}"), &["--permits", "2", "x"]);
        assert!(status == 78 && message.contains("allow it with semaphores=true in the URL"), "{message}");
    }

    #[test]
    fn long_secret_file_is_refused_with_its_limit() {
        let scratch = Scratch::new();
        let file = scratch.write("password", &"x".repeat(70_000));
        let (status, message) = run_on(&format!("redis://127.0.0.1:1?password-file={}", file.display()), &["x"]);
        assert!(status == 78 && message.contains("the limit is 65536 bytes"), "{message}");
    }

    #[test]
    fn missing_password_is_named() {
        let node = Node::start(&[]).unwrap();
        node.connect().unwrap().call(&["CONFIG", "SET", "requirepass", "hunter2"]).unwrap();
        let (status, message) = run_on(&format!("redis://127.0.0.1:{}", node.port()), &["x"]);
        assert!(status == 78 && message.contains("requires a password, but none is set"), "{message}");
    }

    /// Starts a proxy that answers `HELLO` with `refusal`, or hangs up if that is empty. Returns its URL.
    fn proxy_without_hello(refusal: &'static str) -> String {
        let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
        let url = format!("redis://:hunter2@{}", listener.local_addr().unwrap());
        let serve = move |mut stream: std::net::TcpStream| {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = stream.read(&mut buffer) {
                for command in String::from_utf8_lossy(&buffer[..length]).split('*').skip(1) {
                    let reply = if command.contains("HELLO") { refusal } else { "+PONG\r\n" };
                    if reply.is_empty() || stream.write_all(reply.as_bytes()).is_err() {
                        return;
                    }
                }
            }
        };
        std::thread::spawn(move || {
            listener.incoming().flatten().for_each(|stream| drop(std::thread::spawn(move || serve(stream))));
        });
        url
    }

    #[test]
    fn proxy_without_hello_is_a_misconfiguration() {
        for refusal in ["", "-unsupported command 'hello'\r\n", "-ERR command 'HELLO' is not allowed: hunter2\r\n"] {
            let (status, message) = run_on(&proxy_without_hello(refusal), &["-n", "x"]);
            assert!(status == 78 && message.contains("HELLO") && !message.contains("hunter2"), "{refusal}: {message}");
        }
    }
}

#[cfg(all(feature = "mssql", feature = "mysql", feature = "postgres", feature = "redis"))]
#[test]
fn refused_password_with_a_slip_says_so() {
    let scratch = Scratch::new();
    let servers = ["redis", "postgres", "mariadb"].map(|name| pilotman_testkit::servers::shared(name).unwrap());
    let mssql = pilotman_testkit_mssql::StandIn::start().unwrap();
    let mssql = format!("{}?tls=require", mssql.url());
    for url in servers.iter().map(|server| server.url()).chain([mssql.as_str()]) {
        let (scheme, rest) = url.split_once("://").unwrap();
        let url = format!("{scheme}://nobody@{}", rest.rsplit('@').next().unwrap());
        let slips = ["white space", "quotes around it", "a second line"];
        for (password, slip) in
            [("hunter2 \n", Some(0)), ("'hunter2'\n", Some(1)), ("hunter2\n# old\n", Some(2)), ("hunter2\n", None)]
        {
            let option = format!("password-file={}", scratch.write("password", password).display());
            let (status, message) = run_on(&with_option(&url, &option), &["-n", "x"]);
            assert!(status == 78 && !message.contains("hunter2"), "{url}: {message}");
            assert_eq!(slips.iter().position(|slip| message.contains(slip)), slip, "{url}: {message}");
        }
    }
}

#[cfg(all(target_os = "linux", feature = "postgres"))]
#[test]
fn host_after_the_database_is_refused_and_an_escaped_comma_keeps_its_name() {
    let server = pilotman_testkit::servers::postgres::Postgres::start(&[]).unwrap();
    server.sql(r#"CREATE DATABASE "postgres,b:5432""#).unwrap();
    let url = |rest: &str| format!("{}{rest}?operation-timeout=30s", server.url());
    let (status, message) = run_on(&url(",b:5432"), &["x"]);
    assert!(status == 78 && message.contains("change all machines together"), "{message}");
    assert_eq!(run_on(&url("%2Cb:5432"), &["x"]), (0, String::new()));
}
