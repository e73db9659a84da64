//! Runs the code of the diesel example in as many threads as its pool has connections.

#[path = "../../../diesel/src/billing.rs"]
mod billing;

use std::thread;
use std::time::Duration;

use pilotman_testkit::servers::postgres::Postgres;

/// Replaces the example's wait for the user.
fn pause(_: &str) -> std::io::Result<()> {
    thread::sleep(Duration::from_millis(50));
    Ok(())
}

#[test]
fn ten_threads_pay_all_thirty_invoices() {
    let server = Postgres::start(&[]).unwrap();
    let billing = &billing::Billing::connect(&server.url()).unwrap();
    assert_eq!(billing.pool.max_size(), 10);
    let errors: Vec<_> = thread::scope(|scope| {
        let pay_three = |first| (first..30).step_by(10).filter_map(|invoice| billing.pay(invoice).err()).collect();
        let threads = Vec::from_iter((0..10).map(|first| scope.spawn(move || -> Vec<_> { pay_three(first) })));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    billing.locks.close();
    let paid = server.sql("SELECT count(*) || ' of ' || count(DISTINCT invoice) FROM example_payments").unwrap();
    assert!(paid.trim() == "30 of 30" && errors.is_empty(), "{paid} {errors:#?}");
}
