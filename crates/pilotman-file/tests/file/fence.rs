//! Tests fenced writes to files. The tests of the crate `pilotman` cover the rules for all fenced resources.

use std::fs;
#[cfg(unix)]
use std::os::unix::fs::{PermissionsExt, symlink};

use pilotman_core::{Error, ErrorKind, Fence};
use pilotman_file::fence;

fn fence_with(token: u64) -> Fence {
    Fence::new("invoice:42", "redis/mutex", token).unwrap()
}

#[track_caller]
fn assert_misconfigured(error: Error, expected_text: &str) {
    assert!(error.kind() == ErrorKind::Misconfigured && error.advice().is_some(), "{error}");
    assert!(error.to_string().contains(expected_text) && error.lock() == Some("invoice:42"), "{error}");
}

#[test]
fn admit_fences_out_older_tokens_without_writing_data() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    fence::admit(&path, &fence_with(8)).unwrap();
    assert!(!path.exists());
    assert_eq!(fence::write(&path, &fence_with(7), "7").unwrap_err().kind(), ErrorKind::Stale);
    fence::write(&path, &fence_with(8), "8").unwrap();
    assert_eq!(fence::admit(&path, &fence_with(7)).unwrap_err().kind(), ErrorKind::Stale);
    assert_eq!(fs::read_to_string(&path).unwrap(), "8");
    let mut file_names: Vec<_> = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    file_names.sort();
    assert_eq!(file_names, ["data", "data.fence", "data.fence.lock"][..if cfg!(windows) { 3 } else { 2 }]);
}

#[cfg(unix)]
#[test]
fn links_and_permissions_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let [path, link] = ["data", "link"].map(|name| directory.path().join(name));
    fs::write(&path, "old").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    symlink("data", &link).unwrap();
    fence::write(&link, &fence_with(8), "new").unwrap();
    assert!(link.is_symlink());
    assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(fence::write(&path, &fence_with(7), "late").unwrap_err().kind(), ErrorKind::Stale);
}

#[test]
fn files_left_by_a_crash_are_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    for leftover in ["data.fence", "data.fence.data", "data.fence.new"] {
        fs::write(directory.path().join(leftover), "").unwrap();
    }
    fence::write(&path, &fence_with(7), "7").unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), "7");
}

#[test]
fn invalid_paths_are_refused_without_a_write() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    assert_misconfigured(fence::write(directory.path(), &fence_with(7), "").unwrap_err(), "is a directory");
    assert_misconfigured(fence::write("/", &fence_with(7), "").unwrap_err(), "has no file name");
    assert_misconfigured(fence::write(path.join("x"), &fence_with(7), "").unwrap_err(), "is not a directory");
    fs::write(directory.path().join("data.fence"), "not a fence\n").unwrap();
    assert_misconfigured(fence::write(&path, &fence_with(7), "").unwrap_err(), "something other than fences");
    assert!(!path.exists());
}

#[cfg(unix)]
#[test]
fn fence_file_stays_writable_for_other_users() {
    let directory = tempfile::tempdir().unwrap();
    let [path, fence_file] = ["data", "data.fence"].map(|name| directory.path().join(name));
    fence::write(&path, &fence_with(7), "7").unwrap();
    fs::set_permissions(&fence_file, fs::Permissions::from_mode(0o660)).unwrap();
    fence::write(&path, &fence_with(8), "8").unwrap();
    assert_eq!(fence_file.metadata().unwrap().permissions().mode() & 0o777, 0o660);
}

#[cfg(unix)]
#[test]
fn link_to_a_missing_file_is_followed() {
    let directory = tempfile::tempdir().unwrap();
    let [path, link] = ["data", "link"].map(|name| directory.path().join(name));
    symlink("data", &link).unwrap();
    fence::write(&link, &fence_with(8), "new").unwrap();
    assert!(link.is_symlink());
    assert_eq!(fence::write(&path, &fence_with(7), "late").unwrap_err().kind(), ErrorKind::Stale);
}

#[cfg(unix)]
#[test]
fn special_file_is_not_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let _listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    assert_misconfigured(fence::write(&path, &fence_with(7), "").unwrap_err(), "is not a regular file");
}
