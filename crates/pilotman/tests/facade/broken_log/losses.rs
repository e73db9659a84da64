//! Every holder learns of its loss.

use pilotman::Locks;
use pilotman_testkit::proxy::Cut;
use pilotman_testkit::servers::shared;
use tracing_subscriber::fmt::format::FmtSpan;

use super::{DEBUG, Files, Holders, INFO, LEASE, Log, behind_proxy, in_own_process, with_short_lease};

fn let_redis_leases_run_out(log: &Log) {
    let server = shared("redis").unwrap();
    let (proxy, url) = behind_proxy(&server);
    let holders = Holders::start(&with_short_lease(&url));
    log.fail();
    proxy.refuse();
    proxy.cut(Cut::Reset);
    holders.assert_all_stop();
    log.assert_failed();
}

fn end_postgres_session(log: &Log, open: impl FnOnce(&str) -> Locks) {
    let server = shared("postgres").unwrap();
    let (proxy, url) = behind_proxy(&server);
    let holders = Holders::start(&open(&url));
    log.fail();
    proxy.cut(Cut::Reset);
    holders.assert_all_stop();
    log.assert_failed();
}

fn open(url: &str) -> Locks {
    Locks::builder().use_url(url).operation_timeout(super::TIMEOUT).build().unwrap()
}

fn remove_lock_files(log: &Log) {
    let files = Files::new();
    let holders = Holders::start(&files.locks);
    log.fail();
    files.remove();
    holders.assert_all_stop();
    log.assert_failed();
}

#[test]
fn panic_hides_no_loss_on_redis_in_real_time() {
    in_own_process(&["redis"], || let_redis_leases_run_out(&Log::panicking(INFO)));
}

#[test]
fn panic_at_debug_hides_no_loss_on_redis_in_real_time() {
    in_own_process(&["redis"], || let_redis_leases_run_out(&Log::panicking(DEBUG)));
}

#[test]
fn stall_hides_no_loss_on_redis_in_real_time() {
    in_own_process(&["redis"], || let_redis_leases_run_out(&Log::stalling(INFO)));
}

#[test]
fn stall_at_debug_hides_no_loss_on_redis_in_real_time() {
    in_own_process(&["redis"], || let_redis_leases_run_out(&Log::stalling(DEBUG)));
}

#[test]
fn panic_hides_no_loss_on_postgres() {
    in_own_process(&["postgres"], || end_postgres_session(&Log::panicking(INFO), open));
}

#[test]
fn panic_at_debug_hides_no_loss_on_postgres() {
    in_own_process(&["postgres"], || end_postgres_session(&Log::panicking(DEBUG), open));
}

#[test]
fn stall_hides_no_loss_on_postgres() {
    in_own_process(&["postgres"], || end_postgres_session(&Log::stalling(INFO), open));
}

#[test]
fn stall_at_debug_hides_no_loss_on_postgres() {
    in_own_process(&["postgres"], || end_postgres_session(&Log::stalling(DEBUG), open));
}

#[test]
fn stall_hides_no_loss_on_the_runtime_of_the_program() {
    in_own_process(&["postgres"], || {
        let runtime = Box::leak(Box::new(tokio::runtime::Runtime::new().unwrap()));
        let builder = Locks::builder().operation_timeout(super::TIMEOUT).runtime(runtime.handle().clone());
        end_postgres_session(&Log::stalling(INFO), |url| builder.use_url(url).build().unwrap());
    });
}

#[test]
fn panic_hides_no_loss_on_files() {
    in_own_process(&[], || remove_lock_files(&Log::panicking(INFO)));
}

#[test]
fn panic_at_debug_hides_no_loss_on_files() {
    in_own_process(&[], || remove_lock_files(&Log::panicking(DEBUG)));
}

#[test]
fn stall_hides_no_loss_on_files() {
    in_own_process(&[], || remove_lock_files(&Log::stalling(INFO)));
}

#[test]
fn stall_at_debug_hides_no_loss_on_files() {
    in_own_process(&[], || remove_lock_files(&Log::stalling(DEBUG)));
}

/// The timer thread itself releases these locks.
#[test]
fn stall_at_debug_hides_no_hold_limit_in_real_time() {
    in_own_process(&[], || {
        let log = Log::stalling(DEBUG);
        let holders = Holders::start(&Locks::builder().use_url("memory://").hold_at_most(LEASE).build().unwrap());
        log.fail();
        holders.assert_all_stop();
        log.assert_failed();
    });
}

#[test]
fn stall_at_a_reconnect_to_redis_costs_no_lock_in_real_time() {
    in_own_process(&["redis"], || {
        let (log, server) = (Log::stalling(INFO), shared("redis").unwrap());
        let (proxy, url) = behind_proxy(&server);
        let holders = Holders::start(&with_short_lease(&url));
        log.fail();
        proxy.cut(Cut::Reset);
        holders.assert_none_stops();
        log.assert_failed();

        // If the timer thread were blocked too, nothing would have stopped either.
        proxy.refuse();
        proxy.cut(Cut::Reset);
        holders.assert_all_stop();
    });
}

#[test]
fn stall_at_a_lost_file_lock_harms_no_other_backend_in_real_time() {
    in_own_process(&["postgres", "redis"], || {
        let log = Log::stalling(INFO);
        let (redis, postgres) = (shared("redis").unwrap(), shared("postgres").unwrap());
        let (proxy, postgres_url) = behind_proxy(&postgres);
        let on_redis = Holders::start(&with_short_lease(redis.url()));
        let on_postgres = Holders::start(&open(&postgres_url));

        remove_lock_files(&log);
        on_redis.assert_none_stops();
        proxy.cut(Cut::Reset);
        on_postgres.assert_all_stop();
    });
}

/// The I/O thread warns of the failed renewals.
#[test]
fn stall_at_a_line_of_the_io_thread_stops_no_renewal_or_session_in_real_time() {
    in_own_process(&["postgres", "redis"], || {
        let log = Log::stalling(INFO);
        let (redis, postgres) = (shared("redis").unwrap(), shared("postgres").unwrap());
        let ((redis_proxy, redis_url), (proxy, postgres_url)) = (behind_proxy(&redis), behind_proxy(&postgres));
        let cut_off = Holders::start(&with_short_lease(&redis_url));
        let on_redis = Holders::start(&with_short_lease(redis.url()));
        let on_postgres = Holders::start(&open(&postgres_url));

        log.fail();
        redis_proxy.stall_existing();
        redis_proxy.refuse();
        cut_off.assert_all_stop();
        log.assert_failed();
        on_redis.assert_none_stops();
        proxy.cut(Cut::Reset);
        on_postgres.assert_all_stop();
    });
}

/// The subscriber gets the events of a span on the I/O thread, as it gets the lines of a driver. So the first renewal
/// stops that thread.
#[test]
fn stall_of_the_io_thread_hides_no_loss_on_postgres_in_real_time() {
    in_own_process(&["postgres", "redis"], || {
        let log = Log::stalling_with_span_events(DEBUG, FmtSpan::NEW);
        let (redis, postgres) = (shared("redis").unwrap(), shared("postgres").unwrap());
        let (proxy, postgres_url) = behind_proxy(&postgres);
        let on_postgres = Holders::start(&open(&postgres_url));
        let on_redis = Holders::start(&with_short_lease(redis.url()));
        log.fail();
        on_redis.assert_all_stop();
        proxy.cut(Cut::Reset);
        on_postgres.assert_all_stop();
    });
}
