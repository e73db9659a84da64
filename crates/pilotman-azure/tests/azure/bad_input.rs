//! Tests that bad input produces a clear error without secrets, and leaves nothing behind.

use std::time::{Duration, Instant};

use pilotman_azure::AzureBlob;
use pilotman_azure::azure_core::http::RequestContent;
use pilotman_core::unstable::MutexExt;
use pilotman_core::{ErrorKind, Primitive};

use crate::common::{
    CONTENDED_WAIT, azurite, clock, key_options, lease_state, locks_with, locks_with_clock, new_container, sas_options,
    with_timeout,
};
use crate::front::{StubProxy, error_response};

#[tokio::test]
async fn wrong_account_key_is_an_error_with_advice() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "key").await;
    let key = "aHVudGVyMmh1bnRlcjJodW50ZXIyaHVudGVyMg==";
    let locks = locks_with(AzureBlob::endpoint(&endpoint, &name).unwrap().account_key(key).unwrap());
    for error in [
        locks.mutex("a").acquire().await.unwrap_err(),
        locks.check().await.unwrap_err(),
        locks.list().await.unwrap_err(),
        locks.diagnose().await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        let text = format!("{error} {error:?}");
        assert!(text.contains("403") && text.contains("clock") && error.has_no_effect(), "{text}");
        assert!(!text.contains(key) && !text.contains("SharedKey"), "{text}");
    }
}

#[tokio::test]
async fn only_delete_permission_is_optional() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "rights").await;
    for rights in ["r", "l", "rl"] {
        let error = locks_with(sas_options(&endpoint, &name, rights)).mutex("a").acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{rights}: {error}");
        assert!(error.to_string().contains("permission"), "{error}");
    }
    // Locks work without the permission to delete, but their blobs remain. After the first denied deletion, the
    // backend stops trying to delete for a while.
    let locks = locks_with(sas_options(&endpoint, &name, "rw"));
    for _ in 0..2 {
        locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    }
    use pilotman_azure::azure_storage_blob::models::LeaseState;
    assert_eq!(lease_state(&container.blob_client("a")).await, Some(LeaseState::Available));
}

#[tokio::test]
async fn foreign_lease_blocks_the_lock_and_is_kept() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "theirs").await;
    let blob = container.blob_client("a");
    blob.upload(RequestContent::from(b"data".to_vec()), None).await.unwrap();
    blob.acquire_lease(-1, None).await.unwrap();
    let locks = locks_with(key_options(&endpoint, &name));
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_none());
    let start = Instant::now();
    let error = with_timeout("the wait ends", locks.mutex("a").acquire_timeout(CONTENDED_WAIT)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert!(start.elapsed() >= CONTENDED_WAIT);
    locks.close().await;
    use pilotman_azure::azure_storage_blob::models::LeaseState;
    assert_eq!(lease_state(&blob).await, Some(LeaseState::Leased), "the lease is not changed");
}

#[tokio::test]
async fn unreachable_service_is_a_retryable_error_in_real_time() {
    // Nothing listens on port 1.
    let locks = locks_with(key_options("http://127.0.0.1:1/locker", "locks"));
    let start = Instant::now();
    let error = locks.mutex("a").acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable() && error.has_no_effect(), "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
}

#[tokio::test]
async fn invalid_responses_cause_no_panic_and_no_hang() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "strange").await;
    let port = crate::faults::port_of(&endpoint);
    let answers: [Vec<u8>; 11] = [
        b"\0\xff\xfe".to_vec(),
        b"HTTP/1.1 201 Created\r\n\r\n".to_vec(),
        b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello".to_vec(),
        b"HTTP/1.1 201 Created\r\netag: \xff\r\ncontent-length: 0\r\n\r\n".to_vec(),
        b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\n\r\n".to_vec(),
        b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_vec(),
        b"HTTP/1.1 403 Forbidden\r\ncontent-type: text/html\r\ncontent-length: 6\r\n\r\n<html>".to_vec(),
        b"HTTP/1.1 409 Conflict\r\ncontent-length: 0\r\n\r\n".to_vec(),
        b"HTTP/1.1 999 What\r\ncontent-length: 0\r\n\r\n".to_vec(),
        error_response("400 Bad Request", "InvalidHeaderValue"),
        error_response("412 Precondition Failed", "ConditionNotMet"),
    ];
    let (direct, container) = (&endpoint, &name);
    let cases = answers.map(|answer| async move {
        let shown = String::from_utf8_lossy(&answer).into_owned();
        let front = StubProxy::in_front_of(port);
        let proxied = direct.replace(&format!(":{port}/"), &format!(":{}/", front.port));
        front.respond_with(answer);
        let locks = locks_with(key_options(&proxied, container));
        // Whatever the result, nothing panics, hangs or keeps a lock.
        let outcome =
            with_timeout("the operation ends", locks.mutex("a").acquire_timeout(Duration::from_secs(1))).await;
        let kind = outcome.as_ref().err().map(pilotman_core::Error::kind);
        assert_ne!(kind, Some(ErrorKind::Internal), "{shown:?}: {outcome:?}");
        for result in [
            with_timeout("the operation ends", locks.inspect("a", Primitive::Mutex)).await.map(drop),
            with_timeout("the operation ends", locks.list()).await.map(drop),
            with_timeout("the operation ends", locks.diagnose()).await.map(drop),
        ] {
            assert_ne!(result.as_ref().err().map(pilotman_core::Error::kind), Some(ErrorKind::Internal), "{shown:?}");
        }
        drop(outcome);
        front.pass();
        with_timeout("close returns", locks.close()).await;
    });
    futures_util::future::join_all(cases).await;
    let locks = locks_with(key_options(&endpoint, &name));
    with_timeout("the lock works again", locks.mutex("a").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn unsupported_primitives_are_explained() {
    let endpoint = azurite();
    let locks = locks_with(key_options(&endpoint, "locks"));
    for error in [
        locks.rw_lock("a").read().await.unwrap_err(),
        locks.semaphore("a", 2).acquire().await.unwrap_err(),
        locks.mutex("a").check_detach(Duration::from_secs(60)).unwrap_err(),
    ] {
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("locking=etag"), "{error}");
    }
}

#[tokio::test]
async fn queries_time_out_if_service_is_silent() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "silent").await;
    let port = crate::faults::port_of(&endpoint);
    let front = StubProxy::in_front_of(port);
    front.respond_with(Vec::new());
    let (clock, skip) = clock();
    let azure = key_options(&endpoint.replace(&format!(":{port}/"), &format!(":{}/", front.port)), &name);
    let locks = locks_with_clock(&clock, azure);
    let queries = async { tokio::join!(locks.check(), locks.inspect("a", Primitive::Mutex), locks.diagnose()) };
    let fast_forward = async {
        while skip.send(Duration::from_secs(1)).is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let queries = tokio::select! {
        queries = queries => queries,
        () = fast_forward => unreachable!("the clock never stops"),
    };
    for error in [queries.0.unwrap_err(), queries.1.unwrap_err(), queries.2.unwrap_err()] {
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("gave no answer"), "{error}");
    }
}

#[tokio::test]
async fn https_to_a_plain_port_is_misconfigured() {
    let directory = tempfile::tempdir().unwrap();
    let files = pilotman_testkit::certificates::Certificates::make(directory.path()).unwrap();
    let azure = key_options(&azurite().replace("http:", "https:"), "locks").ca(std::fs::read(files.ca).unwrap());
    let error = locks_with(azure).check().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("TLS"), "{error}");
}

#[tokio::test]
async fn rejection_error_mentions_an_expired_sas_or_a_wrong_clock() {
    let endpoint = azurite();
    let front = StubProxy::in_front_of(crate::faults::port_of(&endpoint));
    front.respond_with(
        b"HTTP/1.1 403 Forbidden\r\nx-ms-error-code: AuthenticationFailed\r\n\
          date: Sat, 01 Jan 2000 00:00:00 GMT\r\ncontent-length: 0\r\n\r\n"
            .to_vec(),
    );
    let expired = "sv=2019-12-12&sr=c&sp=rwd&se=2020-01-01&sig=x";
    for (azure, cause) in [
        (AzureBlob::endpoint(&endpoint, "locks").unwrap().sas(expired).unwrap(), "the SAS has expired"),
        (key_options(&crate::faults::with_port(&endpoint, front.port), "locks"), "s ahead of the service's clock"),
    ] {
        for create_container in [false, true] {
            let locks = locks_with(azure.clone().create_container(create_container));
            for error in [locks.diagnose().await.unwrap_err(), locks.mutex("a").acquire().await.unwrap_err()] {
                assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(cause), "{error}");
            }
        }
    }
}

/// The Azure portal shows the SAS URL next to the SAS token, so users may copy either.
#[tokio::test]
async fn sas_can_be_given_as_its_url() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "url").await;
    locks_with(AzureBlob::endpoint(&endpoint, &name).unwrap().sas(container.url()).unwrap()).check().await.unwrap();
}

/// `docker --env-file` keeps the quotes around values. The test runs itself in a child process with quoted variables.
/// The child only creates the credential, which sends no request.
#[test]
fn entra_variables_may_be_quoted() {
    const QUOTED: &str = "\"0000-000a\"";
    if std::env::var("AZURE_TENANT_ID").as_deref() == Ok(QUOTED) {
        return drop(AzureBlob::emulator("locks").unwrap().entra().unwrap());
    }
    let token_file = tempfile::NamedTempFile::new().unwrap();
    // With an empty token file path, the credential uses the client secret instead.
    for path in [String::new(), format!("\"{}\"", token_file.path().display())] {
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .arg("entra_variables_may_be_quoted")
            .env("AZURE_FEDERATED_TOKEN_FILE", path)
            .envs(["AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET"].map(|name| (name, QUOTED)))
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    }
}

#[tokio::test]
async fn unknown_account_is_misconfigured() {
    let locks = locks_with(key_options(&format!("{}x", azurite()), "locks"));
    for error in
        [locks.mutex("a").acquire().await.unwrap_err(), locks.inspect("a", Primitive::Mutex).await.unwrap_err()]
    {
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("account"), "{error}");
    }
}

#[tokio::test]
async fn rejection_error_says_what_to_change() {
    let endpoint = azurite();
    let front = StubProxy::in_front_of(crate::faults::port_of(&endpoint));
    for (code, advice) in [
        ("AuthorizationFailure", "firewall"),
        ("KeyBasedAuthenticationNotPermitted", "auth=entra"),
        ("AuthorizationResourceTypeMismatch", "srt=co"),
        ("AuthorizationPermissionMismatch", "Storage Blob Data Contributor"),
    ] {
        front.respond_with(error_response("403 Forbidden", code));
        let locks = locks_with(key_options(&crate::faults::with_port(&endpoint, front.port), "locks"));
        let error = locks.mutex("a").acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(advice), "{error}");
    }
}

/// An account's static website, file service and Data Lake endpoint respond with these errors.
#[tokio::test]
async fn endpoint_of_another_service_does_not_show_a_lock_as_free() {
    let endpoint = azurite();
    for code in ["WebContentNotFound", "ShareNotFound", "FilesystemNotFound", "PathNotFound"] {
        let front = StubProxy::in_front_of(crate::faults::port_of(&endpoint));
        front.respond_with(format!("HTTP/1.1 404 No\r\nx-ms-error-code: {code}\r\ncontent-length: 0\r\n\r\n").into());
        let locks = locks_with(key_options(&crate::faults::with_port(&endpoint, front.port), "locks"));
        for error in [
            locks.inspect("a", Primitive::Mutex).await.unwrap_err(),
            locks.diagnose().await.unwrap_err(),
            locks.mutex("a").acquire().await.unwrap_err(),
        ] {
            assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("blob endpoint"), "{error}");
        }
    }
}

#[test]
fn error_for_a_sas_pasted_into_the_url_mentions_its_encoding() {
    let error = AzureBlob::from_url("azblob://locks?endpoint=http://127.0.0.1:1/a&sas=sv=1&sp=rwd&sig=x").unwrap_err();
    assert!(error.to_string().contains("%26"), "{error}");
}
