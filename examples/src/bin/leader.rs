//! Three processes campaign, and one is elected leader. When it is killed, another one takes over.
//!
//! Run `cargo example leader`. It prints the first leader, and the new one after each kill.

use std::collections::BTreeMap;
use std::env;
use std::process::{Command, Stdio};
use std::time::Duration;

use pilotman::Locks;

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    // The program starts itself with arguments to run each candidate in a process of its own.
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let [name, url] = &arguments[..] {
        return campaign(name, url).await;
    }

    let url = examples::backend("redis")?;
    let mut candidates = BTreeMap::new();
    for name in ["Ada", "Bob", "Cleo"] {
        let mut candidate = Command::new(env::current_exe()?);
        candidates.insert(name, candidate.args([name, &url]).stdin(Stdio::piped()).spawn()?);
    }
    let mut observer = Locks::connect(&url).await?.election("scheduler").observe();
    while !candidates.is_empty() {
        let Some(leader) = observer.next().await? else { continue };
        println!("{} leads", leader.value());
        if let Some(mut process) = candidates.remove(leader.value()) {
            process.kill()?;
            process.wait()?;
            println!("{} is killed", leader.value());
        }
    }
    Ok(())
}

async fn campaign(name: &str, url: &str) -> Result<(), examples::Error> {
    examples::exit_with_parent();
    let locks = Locks::connect(url).await?;
    let mut election = locks.election("scheduler");
    if locks.capabilities().lease.is_some() {
        // With a short lease, a dead leader is replaced sooner. Databases need no lease to detect that it has died.
        election = election.lease(Duration::from_secs(2));
    }
    let work = async |_term| std::future::pending().await; // cancelled when the term ends
    Ok(election.run(name, work).await?)
}
