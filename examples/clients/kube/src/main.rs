//! A kube-rs controller that runs only in the leader. It prints each ConfigMap of its namespace that changes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::controller::{Action, Controller};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use pilotman::Locks;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
    // The locks have a client of their own, so a busy controller delays no renewal.
    let locks = Locks::connect("kubernetes://").await?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let shutdown = async move { _ = sigterm.recv().await };
    let mut candidate = locks.election("my-operator").candidate(pilotman::backend::host_name(), shutdown);

    while let Some(leadership) = candidate.next_term().await? {
        // Each term gets a new controller, because the old one's cache is outdated.
        let controller = Controller::new(maps.clone(), watcher::Config::default());
        // After SIGTERM, running reconcilers finish first. A lost term drops the controller, which aborts them.
        let work = leadership.run(|term| {
            let controller = controller.graceful_shutdown_on(async move { term.stopping().await }.shared());
            controller.run(reconcile, retry_later, Arc::new(())).for_each(|result| async {
                if let Err(error) = result {
                    eprintln!("{error}");
                }
            })
        });
        work.await;
    }
    Ok(())
}

async fn reconcile(map: Arc<ConfigMap>, _: Arc<()>) -> kube::Result<Action> {
    println!("reconciling {}", map.name_any());
    Ok(Action::await_change())
}

fn retry_later(_: Arc<ConfigMap>, _: &kube::Error, _: Arc<()>) -> Action {
    Action::requeue(Duration::from_secs(5))
}
