//! Tests the probe of S3, and what works without it.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use pilotman_testkit::servers::minio;

use super::gateway::{Fault, Server};
use crate::common::*;

fn pilotman(url: &str, arguments: &str) -> Command {
    let mut command = pilotman_command(&Vec::from_iter(arguments.split(' ')));
    command.env("PILOTMAN_BACKEND", with_option(url, "operation-timeout=10s")).env_remove("AWS_PROFILE");
    command
}

#[test]
fn looking_writes_nothing() {
    let Some(server) = Server::minio() else { return };
    assert!(pilotman(&server.url(), "run --at-least 1h nightly true").status().unwrap().success());
    let gateway = server.gateway(|_, head| (!head.starts_with("GET")).then_some(Fault::Refuse(403, 0)));
    for (arguments, expected) in [
        ("status nightly", "succeeded"),
        ("list", "nightly"),
        ("top --once", ""),
        ("wait nightly", ""),
        ("jobs", "nightly"),
    ] {
        let output = pilotman(&gateway.url, arguments).output().unwrap();
        assert!(code(&output) == 0 && out(&output).contains(expected), "{arguments}: {output:?}");
    }
    let requests = gateway.requests.lock().unwrap();
    assert!(requests.iter().all(|(line, _)| line.starts_with("GET")), "{requests:?}");
}

#[test]
fn server_that_refuses_quoted_etags_is_refused_before_the_job() {
    let Some(server) = Server::minio() else { return };
    let gateway = server.gateway(|_, head| head.contains("if-match: \"").then_some(Fault::Refuse(412, 0)));
    // The second time, another endpoint has just passed the probe.
    for _ in 0..2 {
        let output = pilotman(&gateway.url, "run -n job echo ran").output().unwrap();
        assert!(code(&output) == 78 && out(&output).is_empty() && err(&output).contains("ETag"), "{output:?}");
        assert!(pilotman(&server.url(), "run -n job true").status().unwrap().success());
    }
}

#[test]
fn sixty_simultaneous_starts_pass_the_probe_under_load_in_real_time() {
    let Some(server) = Server::minio() else { return };
    // The delay lets many processes read the same version.
    let delay = Fault::Delay(std::time::Duration::from_millis(500));
    let gateway =
        server.gateway(move |_, head| (head.contains("/probe ") && head.contains("if-match:")).then_some(delay));
    let start =
        |index| pilotman(&gateway.url, &format!("run -n job-{index} true")).stderr(Stdio::piped()).spawn().unwrap();
    for job in Vec::from_iter((0..60).map(start)) {
        let output = job.wait_with_output().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
    }
}

#[test]
fn ignored_profile_gets_one_warning() {
    let Some(server) = Server::minio() else { return };
    let url = server.url();
    let (without_key, _) = url.split_once("&access-key-id").unwrap();
    for arguments in ["run job true", "list", "doctor"] {
        for (url, profile, warnings) in [(without_key, "production", 1), (without_key, "", 0), (&url, "production", 0)]
        {
            let variables = [
                ("AWS_ACCESS_KEY_ID", minio::KEY_ID),
                ("AWS_SECRET_ACCESS_KEY", minio::SECRET),
                ("AWS_SESSION_TOKEN", ""),
                ("AWS_PROFILE", profile),
            ];
            let output = pilotman(url, arguments).envs(variables).output().unwrap();
            let text = out(&output) + &err(&output);
            assert_eq!((code(&output), text.matches("AWS_PROFILE is ignored").count()), (0, warnings), "{text}");
        }
    }
}

const VERSIONED_CEPH: &str = "x-rgw-object-type: Normal\r\nx-amz-version-id: 3HL4kqtJlcpXroDT\r\n";

/// Runs a command on a store that adds these headers to the answers of reads. Returns its status and its output.
fn run_with_headers(server: &Server, headers: &'static str, arguments: &str) -> (i32, String) {
    let gateway = server.gateway(move |_, head| head.starts_with("GET").then_some(Fault::AddHeaders(headers)));
    let output = pilotman(&gateway.url, arguments).output().unwrap();
    (code(&output), out(&output) + &err(&output))
}

#[test]
fn versioned_bucket_on_ceph_grants_no_lock() {
    for arguments in ["run -q job echo started", "run -n job echo started", "elect leader echo started", "doctor"] {
        // Each command is the first to use its prefix.
        let Some(server) = Server::minio() else { return };
        let (code, text) = run_with_headers(&server, VERSIONED_CEPH, arguments);
        assert_eq!((code, text.matches("is on Ceph").count()), (78, 1), "{arguments}: {text}");
        assert!(!text.contains("started"), "{text}");
    }
}

#[test]
fn versioned_bucket_on_ceph_lets_an_operator_look_and_release() {
    let Some(server) = Server::minio() else { return };
    let acquired = pilotman(&server.url(), "acquire --for 5m deploy").output().unwrap();
    assert_eq!(code(&acquired), 0, "{acquired:?}");
    for arguments in ["list", "release --force --yes deploy", "status deploy"] {
        let (code, text) = run_with_headers(&server, VERSIONED_CEPH, arguments);
        assert!(code == 0 && text.contains("deploy"), "{arguments}: {code}: {text}");
    }
}

#[test]
fn ceph_without_versioning_and_versioning_elsewhere_are_accepted() {
    for headers in ["x-rgw-object-type: Normal\r\n", "x-amz-version-id: 3HL4kqtJlcpXroDT\r\n"] {
        for arguments in ["run job true", "doctor"] {
            let Some(server) = Server::minio() else { return };
            let (code, text) = run_with_headers(&server, headers, arguments);
            assert!(code == 0 && !text.contains("Ceph"), "{arguments}: {text}");
        }
    }
}

/// Runs a job with a role from a token service whose first answer is this error.
fn run_after_refusal_of_the_token_service(server: &Server, error_code: &'static str) -> std::process::Output {
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let mock = format!("http://{}", listener.local_addr().unwrap());
    let refusal =
        format!("<ErrorResponse><Error><Code>{error_code}</Code><Message>No.</Message></Error></ErrorResponse>");
    let role = format!(
        "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
         <AccessKeyId>{}</AccessKeyId><SecretAccessKey>{}</SecretAccessKey><SessionToken></SessionToken>\
         <Expiration>2999-01-01T00:00:00Z</Expiration>\
         </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>",
        minio::KEY_ID,
        minio::SECRET
    );
    std::thread::spawn(move || {
        for (index, mut stream) in listener.incoming().flatten().enumerate() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let (status, body) = if index == 0 { (400, &refusal) } else { (200, &role) };
            write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .unwrap();
        }
    });
    let scratch = Scratch::new();
    let url = with_option(server.url().split_once("&access-key-id").unwrap().0, "operation-timeout=30s");
    let mut command = pilotman_command(&["--backend", &url, "run", "job", "/bin/true"]);
    // No inherited variable may name a real service or a proxy.
    command.env_clear().env("AWS_METADATA_ENDPOINT", &mock).env("AWS_ENDPOINT_URL_STS", &mock);
    command
        .env("AWS_ROLE_ARN", "arn:aws:iam::1:role/job")
        .env("AWS_WEB_IDENTITY_TOKEN_FILE", scratch.write("token", "t"));
    command.output().unwrap()
}

#[test]
fn passing_errors_of_the_token_service_are_retried() {
    let Some(server) = Server::minio() else { return };
    for (error_code, status) in
        [("Throttling", 0), ("IDPCommunicationError", 0), ("InvalidIdentityToken", 0), ("ExpiredTokenException", 69)]
    {
        let output = run_after_refusal_of_the_token_service(&server, error_code);
        assert_eq!(code(&output), status, "{error_code}: {output:?}");
    }
}

/// Runs `status` with these variables, in which `MOCK` stands for a server on loopback. That server is also the bucket
/// and the machine's metadata service. Returns the errors, and the heads of the requests in lower case.
fn status_on_mock(variables: &[(&str, &str)]) -> (String, Vec<String>) {
    const ROLE: &str =
        r#"{"AccessKeyId":"CONTAINER","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}"#;
    let (listener, (sender, heads)) =
        (TcpListener::bind(pilotman_testkit::net::free_address()).unwrap(), mpsc::channel());
    let mock = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head: String = lines.map(|line| line.to_lowercase() + "\n").collect();
            let (status, body) = if head.starts_with("get /role ") { (200, ROLE) } else { (403, "") };
            sender.send(head).unwrap();
            write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .unwrap();
        }
    });
    let mut command = pilotman_command(&["--backend", "s3://locks?operation-timeout=30s", "status", "job"]);
    // No inherited variable may name a real service or a proxy.
    command.env_clear().env("AWS_METADATA_ENDPOINT", &mock).env("AWS_ENDPOINT_URL_S3", &mock);
    command.envs(variables.iter().map(|(name, value)| (name, value.replace("MOCK", &mock))));
    (err(&command.output().unwrap()), heads.try_iter().collect())
}

#[test]
fn role_of_a_container_is_used_with_any_kind_of_token() {
    let scratch = Scratch::new();
    let file = scratch.write("token", "from-file");
    let in_variable = ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "from-variable");
    let in_file = ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file.to_str().unwrap());
    for (tokens, expected) in
        [(&[in_variable][..], Some("from-variable")), (&[in_variable, in_file], Some("from-file")), (&[], None)]
    {
        let (errors, heads) =
            status_on_mock(&[&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "MOCK/role")], tokens].concat());
        let [first, rest @ ..] = &heads[..] else { panic!("{errors}") };
        assert!(first.starts_with("get /role "), "{heads:?}");
        assert_eq!(first.lines().find_map(|line| line.strip_prefix("authorization:")).map(str::trim), expected);
        let is_signed = |head: &String| head.contains("credential=container/") && !head.contains("from-");
        assert!(!rest.is_empty() && rest.iter().all(is_signed), "{heads:?}");
    }
}

#[test]
fn incomplete_role_does_not_reach_a_disabled_metadata_service() {
    let (errors, heads) =
        status_on_mock(&[("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_WEB_IDENTITY_TOKEN_FILE", "/nowhere")]);
    assert!(heads.is_empty() && errors.contains("no AWS credentials"), "{heads:?}: {errors}");
}
