//! A whole service on PostgreSQL: how its replicas share a busy mutex, and how many connections they need.

#[path = "../../crates/pilotman/tests/busy/whole_service.rs"]
mod whole_service;

use std::pin::pin;
use std::time::Duration;

use pilotman::Locks;
use pilotman_testkit::servers::postgres::Postgres;

use crate::backends::postgres;
use crate::comparison::Length;
use crate::figure::Figure;
use crate::{Options, Result};

const TURNS: usize = 450;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Only the replicas have the default name, to which the backend adds their process.
const COUNT_CONNECTIONS: &str = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pilotman%'";

/// Who leads the elections.
#[derive(Clone, Copy)]
pub(crate) enum Leader {
    /// Another client, so all replicas stand by.
    Outsider,
    Replica,
}

pub(crate) async fn on_postgres(options: Options, leader: Leader) -> Result<Vec<Figure>> {
    let server = Postgres::start(&postgres::DEFAULTS)?;
    let url = server.url();
    let monitor = postgres::connect(&url).await?;
    let replicas = [Locks::connect(&url).await?, Locks::connect(&url).await?, Locks::connect(&url).await?];
    let leader = match leader {
        Leader::Outsider => Locks::connect(&format!("{url}?application-name=outsider")).await?,
        Leader::Replica => replicas[0].clone(),
    };

    let total = if matches!(options.length, Length::Short) { TURNS / 3 } else { TURNS };
    let (turns, peak) = with_peak_connections(&monitor, whole_service::count_turns(&replicas, &leader, total)).await?;
    for locks in replicas.iter().chain([&leader]) {
        locks.close().await;
    }

    let fewest = turns.into_iter().min().ok_or("the service has no replicas")?;
    Ok(vec![
        Figure::single(("share", "%"), 100.0 * fewest as f64 / total as f64),
        Figure::single(("connections", ""), peak as f64),
    ])
}

/// Returns the output of `work`, and the most connections that the replicas had at once while it ran.
async fn with_peak_connections<T>(monitor: &tokio_postgres::Client, work: impl Future<Output = T>) -> Result<(T, i64)> {
    let count = monitor.prepare(COUNT_CONNECTIONS).await?;
    let mut work = pin!(work);
    let mut peak = 0;
    let output = loop {
        let connections: i64 = monitor.query_one(&count, &[]).await?.try_get(0)?;
        peak = peak.max(connections);
        if let Ok(output) = tokio::time::timeout(SAMPLE_INTERVAL, &mut work).await {
            break output;
        }
    };
    if peak == 0 {
        return Err("the server showed no connection of a replica".into());
    }
    Ok((output, peak))
}
