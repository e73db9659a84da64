//! Tests a start while the database is still read-only.

use pilotman_testkit::servers::mysql::{Flavour, MySql, PASSWORD};
use pilotman_testkit::wait::eventually;

use super::{EVERY_SECOND, Instance, with_crontab, with_job};
use crate::common::*;

#[test]
fn only_cron_waits_until_the_server_is_writable() {
    let server = MySql::start(Flavour::MariaDb, &["--read-only=1"]).unwrap();
    let host = format!("127.0.0.1:{}", server.port());
    let one_host = server.url();
    let two_hosts = one_host.replace(&host, &format!("{host},localhost:{}", server.port()));
    assert_ne!(one_host, two_hosts);

    let scratch = with_job("", "true");
    let run = scratch.run(&["run", "--backend", &one_host, "x", "true"]);
    assert!(code(&run) == 78 && err(&run).contains("read-only"), "{run:?}");
    Instance::start(&scratch, &one_host.replace(PASSWORD, "wrong")).expect_exit(78);

    let urls = [with_option(&one_host, "scope=lease"), with_option(&two_hosts, "scope=lease"), two_hosts, one_host];
    let mut waiting = Vec::new();
    for (index, url) in urls.iter().enumerate() {
        let scratch = with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job-{index}\n{EVERY_SECOND} true\n"));
        let instance = Instance::start(&scratch, url);
        eventually("the warning", || instance.log().contains("read-only"));
        assert!(instance.events("started").is_empty(), "{}", instance.log());
        waiting.push((instance, scratch));
    }

    server.sql("SET GLOBAL read_only=0").unwrap();
    for (instance, _) in &mut waiting {
        assert_eq!(instance.wait_for("ended")["code"], 0);
        instance.stop();
    }
}
