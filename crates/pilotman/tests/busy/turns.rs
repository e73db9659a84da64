//! Each replica of a whole service gets its share of a busy mutex.

use pilotman::Locks;

use crate::whole_service::count_turns;

const TURNS: usize = 120;

/// Runs the service twice. Returns the number of all turns.
pub(crate) async fn each_replica_gets_a_quarter(url: &str) -> usize {
    let open = || Locks::open(url).unwrap();
    let replicas = [open(), open(), open()];
    let outsider = open();
    assert!(outsider.capabilities().fifo, "this test is for backends that promise an order");

    let all_stand_by = count_turns(&replicas, &outsider, TURNS).await;
    // A replica that leads waits for nothing else on the server, which must give it no advantage.
    let one_leads = count_turns(&replicas, &replicas[0], TURNS).await;
    for locks in replicas.iter().chain([&outsider]) {
        locks.close().await;
    }

    println!("turns while all stand by: {all_stand_by:?}; while one leads: {one_leads:?}");
    for turns in [all_stand_by, one_leads] {
        assert!(turns.iter().all(|turns| *turns >= TURNS / 4), "a replica got under a quarter: {turns:?}");
    }
    2 * TURNS
}
