//! The work of `run` needn't be `Send`. If it is, the whole call can be spawned.

use std::error::Error;
use std::ops::ControlFlow;
use std::rc::Rc;

use pilotman_core::Locks;
use tokio::task::yield_now;

#[allow(clippy::future_not_send, reason = "that is what this tests")]
async fn local_work(text: Rc<str>) -> Result<u8, Box<dyn Error>> {
    yield_now().await;
    Ok(text.parse()?)
}

async fn shared_work(text: &str) -> Result<u8, Box<dyn Error + Send + Sync>> {
    yield_now().await;
    Ok(text.parse()?)
}

#[tokio::test]
async fn work_and_its_result_need_not_be_send() -> Result<(), Box<dyn Error>> {
    let locks = Locks::memory();
    let text = Rc::<str>::from("7");
    let work = || local_work(text.clone());
    assert_eq!(locks.mutex("m").run(|_| work()).await??, 7);
    assert_eq!(locks.mutex("m").fenced()?.run(|_| work()).await??, 7);
    let election = locks.election("e");
    assert_eq!(election.campaign("me").await?.run(|_| work()).await?, Some(7));
    assert_eq!(election.run("me", |_| async { ControlFlow::Break(work().await) }).await??, 7);
    Ok(())
}

#[tokio::test]
async fn call_with_work_that_is_send_can_be_spawned() {
    let task = tokio::spawn(async {
        let locks = Locks::memory();
        let text = "7".to_owned();
        let election = locks.election("e");
        [
            locks.mutex("m").run(|_| shared_work(&text)).await.unwrap(),
            locks.mutex("m").fenced().unwrap().run(|_| shared_work(&text)).await.unwrap(),
            election.campaign("me").await.unwrap().run(|_| shared_work(&text)).await.transpose().unwrap(),
            election.run("me", |_| async { ControlFlow::Break(shared_work(&text).await) }).await.unwrap(),
        ]
    });
    assert_eq!(task.await.unwrap().map(Result::unwrap), [7; 4]);
}
