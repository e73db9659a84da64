//! Waiters take turns again as soon as a refused password is corrected.

use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman::{Guard, Locks, Mutex, Result};
use pilotman_testkit::proxy::{Client, Proxy, Traffic, unframed};
use pilotman_testkit::unique;
use pilotman_testkit::wait::{until_within, within};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::sleep;
use url::Url;

use crate::server::Server;

const SECOND: Duration = Duration::from_secs(1);

macro_rules! databases {
    ($($feature:literal $module:ident: $server:expr;)*) => {$(
        #[cfg(feature = $feature)]
        mod $module {
            use super::*;

            #[tokio::test]
            async fn corrected_password_ends_the_pause_in_real_time() {
                if let Some(server) = $server {
                    correct_password_late(&server).await;
                }
            }
        }
    )*};
}

databases! {
    "mssql" mssql: Server::mssql();
    "mysql" mariadb: Server::shared("mariadb", "ssl-mode=disabled");
    "oracle" oracle: Server::oracle();
    "postgres" postgres: Server::shared("postgres", "");
}

/// Returns a client that reads its password from `file`. It runs on the test's thread, which thus gets its warnings.
fn open_with_password_file(url: &str, file: &Path) -> Locks {
    let mut url = Url::parse(url).unwrap();
    let password = percent_encoding::percent_decode_str(url.password().unwrap());
    fs::write(file, Vec::from_iter(password)).unwrap();
    url.set_password(None).unwrap();
    url.query_pairs_mut().append_pair("password-file", file.to_str().unwrap());
    Locks::builder().use_url(url.as_str()).runtime(Handle::current()).build().unwrap()
}

/// Lets all waits begin before a login is refused. While they are too few to take turns, a refusal is their error.
fn with_slow_second_login(port: u16) -> Proxy {
    let logins = AtomicUsize::new(0);
    let new_hook = move || {
        let mut is_slow = logins.fetch_add(1, Ordering::Relaxed) == 1;
        move |_: Traffic<'_>, _: Client<'_>| {
            if std::mem::take(&mut is_slow) {
                std::thread::sleep(SECOND);
            }
        }
    };
    Proxy::rewriting(port, unframed, new_hook).unwrap()
}

/// Makes the replica wait for `count` new names, which `holder` keeps for as long as the waits last.
async fn stand_by(holder: &Locks, replica: &Locks, count: usize) -> (JoinSet<Result<Guard>>, Vec<Guard>) {
    let mut guards = Vec::new();
    for _ in 0..count {
        guards.push(holder.mutex(unique()).acquire().await.unwrap());
    }
    let mutexes = guards.iter().map(|guard| replica.mutex(guard.name()));
    let waits = mutexes.map(|mutex| async move { mutex.acquire().await }).collect();
    (waits, guards)
}

async fn keep_busy(mutex: Mutex) {
    loop {
        mutex.run(async |_| sleep(SECOND / 10).await).await.unwrap();
    }
}

async fn correct_password_late(server: &Server) {
    let directory = tempfile::tempdir().unwrap();
    let [file, log] = ["password", "log"].map(|name| directory.path().join(name));
    let _logging = pilotman_testkit::log_this_thread!(INFO, File::create(&log).unwrap());

    let busy = unique();
    let rivals = [(); 2].map(|()| server.open(&server.ports, ""));
    let _workers = JoinSet::from_iter(rivals.iter().map(|rival| keep_busy(rival.mutex(&busy))));
    let proxy = with_slow_second_login(server.ports[0]);
    let replica = open_with_password_file(&server.url(&[proxy.port()]), &file);
    replica.check().await.unwrap();

    let password = fs::read(&file).unwrap();
    fs::write(&file, "outdated").unwrap();
    let (mut waits, _held) = stand_by(&rivals[0], &replica, 10).await;
    sleep(3 * SECOND).await;
    let ended = waits.try_join_next();
    assert!(ended.is_none(), "a wait has ended: {ended:?}");
    let logins = proxy.connections();
    assert!(logins <= 3, "a server may lock the account after {logins} logins");

    fs::write(&file, password).unwrap();
    until_within("the waiters log in", 5 * SECOND, || proxy.connections() > logins + 1).await;
    let _guard = within("the busy mutex is granted", 10 * SECOND, replica.mutex(&busy).acquire()).await.unwrap();
    let log = fs::read_to_string(log).unwrap();
    assert_eq!(log.matches("can't log in for a waiter").count(), 1, "{log}");
    assert!(!log.contains("outdated"), "{log}");
}

/// Such a password is a signed token, for example.
#[tokio::test]
async fn password_that_always_changes_is_tried_less_and_less_often_in_real_time() {
    let Some(server) = Server::shared("postgres", "") else { return };
    let proxy = with_slow_second_login(server.ports[0]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let replica = open_with_password_file(&server.url(&[proxy.port()]), file.path());
    replica.check().await.unwrap();

    let _standbys = stand_by(&server.open(&server.ports, ""), &replica, 10).await;
    for nth in 0..120 {
        fs::write(file.path(), format!("token-{nth}")).unwrap();
        sleep(SECOND / 10).await;
    }
    // The logins come after 0, 2, 4 and 8 s.
    let refused = proxy.connections() - 1;
    assert!((2..=4).contains(&refused), "{refused} refused logins");
}
