//! Tests what becomes of the result of a leader's work.

use std::fmt;
use std::future::pending;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use pilotman_core::testing::TestLocks;
use pilotman_core::{Leadership, Primitive, blocking};
use pollster::block_on;

use crate::common::poll_once;
use crate::trace::Events;

type BoxedError = Box<dyn std::error::Error + Send + Sync>;

fn lead(test: &TestLocks) -> Leadership {
    block_on(test.locks().election("a").campaign("me")).unwrap()
}

/// Checks that the async and the blocking API pass `returned` on, and resign. Returns the errors that they log.
fn logged_for<E: fmt::Display + fmt::Debug + Copy + PartialEq>(returned: Result<u32, E>) -> Vec<String> {
    let (test, events) = (TestLocks::new(), Events::new().without_debug());
    let election = blocking::Locks::from(test.locks()).election("a");
    tracing::subscriber::with_default(events.clone(), || {
        assert_eq!(block_on(lead(&test).run(async |_| returned)), returned.map(Some));
        assert!(election.leader().unwrap().is_none());
        assert_eq!(election.campaign("me").unwrap().run(|_| returned), returned);
        assert!(election.leader().unwrap().is_none());
    });
    assert_eq!(events.messages(), vec!["the leader's work has failed"; events.errors().len()]);
    events.errors()
}

#[test]
fn error_is_logged_once_and_returned() {
    assert_eq!(logged_for(Err("no route")), ["no route"; 2]);
}

#[test]
fn value_is_returned_without_a_warning() {
    assert_eq!(logged_for(Ok::<_, !>(7)), [""; 0]);
}

#[test]
fn log_shows_no_password() {
    let cause = "can't reach amqp://app:SECRET@queue through me:SECRET@proxy";
    assert_eq!(logged_for(Err(cause)), ["can't reach amqp://***@queue through ***@proxy"; 2]);
}

#[test]
fn log_shows_the_causes_of_an_error_like_anyhows() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    struct Report;

    impl fmt::Display for Report {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(if f.alternate() { "can't poll: no route" } else { "can't poll" })
        }
    }

    assert_eq!(logged_for(Err(Report)), ["can't poll: no route"; 2]);
}

#[test]
fn end_of_the_term_is_no_error_of_the_work() {
    let test = TestLocks::new();
    let mut run = pin!(lead(&test).run(async |_| pending::<Result<(), &str>>().await));
    assert!(poll_once(run.as_mut()).is_pending());
    block_on(test.locks().force_release("a", Primitive::Mutex)).unwrap();
    assert_eq!(poll_once(run), Poll::Ready(Ok(None)));
}

#[tokio::test]
async fn endless_work_runs_until_the_term_ends() {
    let test = TestLocks::new();
    let (locks, leadership) = (test.locks(), lead(&test));
    let task = tokio::spawn(async move {
        leadership
            .run(async |_| {
                loop {
                    locks.force_release("a", Primitive::Mutex).await.unwrap();
                    tokio::task::yield_now().await;
                }
            })
            .await;
    });
    task.await.unwrap();
}

#[test]
fn endless_blocking_work_resigns_if_it_panics() {
    let election = blocking::Locks::from(TestLocks::new().locks()).election("a");
    let leadership = election.campaign("me").unwrap();
    let leader = std::thread::spawn(move || {
        leadership.run(|term| {
            loop {
                assert!(term.stopping_within(Duration::ZERO), "the end of the test");
            }
        })
    });
    leader.join().unwrap_err();
    assert!(election.try_campaign_for("next", Duration::MAX).unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn spawned_candidate_borrows_and_can_go_on_after_a_boxed_error() {
    async fn poll(queue: &str) -> Result<(), BoxedError> {
        tokio::task::yield_now().await;
        Err(format!("{queue} is gone").into())
    }

    let mut candidate = TestLocks::with_tokio_time().locks().election("a").candidate("me", pending());
    let task = tokio::spawn(async move {
        let queue = String::from("orders");
        candidate.next_term().await?.unwrap().run(async |_| poll(&queue).await).await.unwrap_err();
        while let Some(leadership) = candidate.next_term().await? {
            leadership.run(async |_| poll(&queue).await).await?;
        }
        Ok::<_, BoxedError>(())
    });
    assert_eq!(task.await.unwrap().unwrap_err().to_string(), "orders is gone");
}
