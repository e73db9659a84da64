//! The tests that the backends with database sessions share: PostgreSQL, MySQL, SQL Server and Oracle Database.
//!
//! A backend's tests implement [`Fixture`] in their `suite.rs`, and name the groups of cases to run in [`cases!`].
//!
//! | group | runs on |
//! |---|---|
//! | [`dotnet`], [`dropped`], [`hung`], [`loss`], [`sessions`], [`standbys`] | every backend |
//! | [`busy`] | backends that serve waiters in order |
//! | [`busy_shared`] | those of them with semaphores and reader-writer locks |
//! | [`full`] | those of them, with a [`FullServer`] |
//! | [`frozen`], [`idle`] | every backend, with an [`OwnServer`] |
//! | [`disconnected`], [`stopped`] | backends whose server takes back a lock that a waiter doesn't claim |
//! | [`semaphores`] | backends with semaphores |
//! | [`upgrades`] | backends with upgradeable reads, with an [`OwnServer`] |
//! | [`restarts`] | a [`ServerProcess`] |
//!
//! To add a case, write a public function in a group's module, and list it in [`group!`].
//!
//! The cases of [`races`] need no fixture, and also suit the lock tables. A backend calls them from its `races.rs`.

#![forbid(unsafe_code)]
// Each case runs on its test's thread.
#![allow(async_fn_in_trait, clippy::future_not_send)]

pub mod busy;
pub mod busy_shared;
pub mod disconnected;
pub mod dotnet;
pub mod dropped;
mod fixture;
pub mod frozen;
pub mod full;
mod helpers;
pub mod hung;
pub mod idle;
pub mod loss;
pub mod races;
pub mod real_server;
pub mod restarts;
mod rivals;
pub mod semaphores;
pub mod sessions;
pub mod standbys;
pub mod stopped;
pub mod upgrades;

pub use fixture::{Client, Fixture, FullServer, OwnServer, Request, ServerProcess, SessionId, assert_nothing_is_left};

/// Declares a module of tests for each group: `cases!(Server::start().await => dotnet, loss)`.
///
/// Each test evaluates the expression to get its own [`Fixture`]. The expression may `return` to skip the test.
#[macro_export]
macro_rules! cases {
    ($start:expr => $($group:ident),+) => {$(
        mod $group {
            use super::*;

            $crate::group!($group, $start);
        }
    )+};
}

/// Lists the cases of each group, for [`cases!`].
#[macro_export]
macro_rules! group {
    (busy, $start:expr) => {
        $crate::tests! { busy, $start,
            standby_gets_its_share_in_real_time,
            equal_replicas_share_the_turns_in_real_time,
            standby_gets_turns_on_twelve_names_under_load_in_real_time,
            #[ignore = "long: takes turns of 10 s"]
            standby_gets_its_share_of_long_holds,
            standby_gets_turns_within_small_limits,
            heir_of_shards_gets_its_share_in_real_time,
            fourteen_names_are_acquired_together_in_real_time,
        }
    };
    (busy_shared, $start:expr) => {
        $crate::tests! { busy_shared, $start,
            standby_gets_permits_in_real_time,
            standby_writes_between_readers_in_real_time,
        }
    };
    (disconnected, $start:expr) => {
        $crate::tests! { disconnected, $start,
            #[ignore = "long: waits for a heartbeat of 6 s"]
            lock_granted_to_a_disconnected_waiter_is_released,
        }
    };
    (dotnet, $start:expr) => {
        $crate::tests! { dotnet, $start,
            connection_does_not_leak,
            keepalive_does_not_create_race_condition_under_load,
            idle_session_killer,
            lock_abandonment_with_time_based_cleanup_run,
            high_concurrency_with_small_pool_under_load,
            high_concurrency_with_one_session_under_load,
            broken_connection_does_not_corrupt_pool,
        }
    };
    (dropped, $start:expr) => {
        $crate::tests! { dropped, $start,
            dropped_acquires_leave_no_lock,
        }
    };
    (frozen, $start:expr) => {
        $crate::tests! { frozen, $start,
            frozen_server_does_not_block_callers_in_real_time,
            #[ignore = "long: measures several losses"]
            frozen_server_is_reported_within_two_heartbeats_in_real_time,
        }
    };
    (full, $start:expr) => {
        $crate::tests! { full, $start,
            waiter_gets_its_share_once_there_is_room_in_real_time,
        }
    };
    (hung, $start:expr) => {
        $crate::tests! { hung, $start,
            acquires_share_the_replacement_of_a_hung_session,
            acquires_share_the_replacement_of_broken_sessions,
            acquires_need_no_sessions_to_outwait_their_dropped_attempts,
            waiter_notices_a_release_while_its_earlier_attempt_hangs,
        }
    };
    (idle, $start:expr) => {
        $crate::tests! { idle, $start,
            keepalive_protects_from_idle_session_killer,
        }
    };
    (loss, $start:expr) => {
        $crate::tests! { loss, $start,
            killed_session_is_reported_within_a_second_in_real_time,
            closed_connection_is_reported_within_a_second_in_real_time,
            silent_network_is_reported_within_two_heartbeats_in_real_time,
            killed_session_loses_all_its_holds,
            wait_continues_after_its_session_is_killed,
        }
    };
    (restarts, $start:expr) => {
        $crate::tests! { restarts, $start,
            server_exit_is_reported_within_a_second_in_real_time,
        }
    };
    (semaphores, $start:expr) => {
        $crate::tests! { semaphores, $start,
            multiple_connections_cannot_trigger_self_deadlock,
            waiters_of_one_client_cannot_trigger_self_deadlock,
            self_deadlock_waits_on_specified_time_and_respects_cancellation_in_real_time,
            same_name_different_counts,
        }
    };
    (sessions, $start:expr) => {
        $crate::tests! { sessions, $start,
            thousand_holds_need_at_most_two_sessions_under_load,
            waits_beyond_the_limit_queue_locally,
            session_limits_may_be_huge,
            waiter_is_woken_when_a_session_can_take_its_attempt,
            idle_sessions_are_closed_except_the_warm_ones,
            caller_whose_runtime_stops_during_a_request_delays_nobody,
        }
    };
    (standbys, $start:expr) => {
        $crate::tests! { standbys, $start,
            short_wait_gets_a_lock_that_is_freed_in_real_time,
            displaced_waits_get_their_locks_and_leave_none,
            standbys_cause_no_warning,
            hundred_shards_are_inherited_on_eleven_sessions_in_real_time,
        }
    };
    (stopped, $start:expr) => {
        $crate::tests! { stopped, $start,
            #[ignore = "long: waits for turns to expire"]
            stopped_waiter_loses_its_turn_and_queues_again,
            #[ignore = "long: outlasts several turns"]
            stopped_holder_keeps_the_lock_that_it_waited_for,
        }
    };
    (upgrades, $start:expr) => {
        $crate::tests! { upgrades, $start,
            keepalive_protects_from_idle_session_killer_after_failed_upgrade,
            keepalive_does_not_create_race_condition_with_upgrades,
            upgrade_outlasts_the_cleanup_of_another_attempt,
            dropped_reads_writes_and_upgrades_leave_no_lock,
        }
    };
}

/// Declares a test for each case, for [`group!`].
#[macro_export]
macro_rules! tests {
    ($group:ident, $start:expr, $($(#[$attribute:meta])* $case:ident,)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $case() {
            let server = &mut $start;
            $crate::$group::$case(server).await;
            $crate::assert_nothing_is_left(server).await;
        }
    )+};
}
