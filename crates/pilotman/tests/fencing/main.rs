//! Tests fenced writes on real resources. Each resource must refuse a late write from a holder whose process was
//! paused, and must follow the same rules for comparing fences.
#![cfg(target_os = "linux")]

#[cfg(all(feature = "oracle", feature = "postgres"))]
mod oracle_row;
mod resource;
mod rules;
#[cfg(feature = "azure")]
#[path = "../../../pilotman-azure/tests/shared/mod.rs"]
mod sas;
mod stopped_holder;

/// Defines the same tests for each resource.
macro_rules! resources {
    ($($feature:literal $module:ident $resource:ident,)*) => {$(
        #[cfg(all(feature = "redis", feature = $feature))]
        mod $module {
            use crate::resource::{$resource, Resource};

            #[test]
            fn late_write_of_stopped_holder_is_refused() {
                if !$resource::is_available() {
                    return;
                }
                crate::stopped_holder::after_lease_expiry::<$resource>(module_path!(), "late_write_of_stopped_holder_is_refused");
            }

            #[test]
            fn older_fences_of_the_same_lock_are_refused() {
                if $resource::is_available() {
                    crate::rules::assert_older_fences_rejected::<$resource>();
                }
            }

            #[test]
            fn newest_fence_wins_when_writers_race_on_a_new_resource() {
                if $resource::is_available() {
                    crate::rules::assert_highest_token_wins_initial_race::<$resource>();
                }
            }
        }
    )*};
}

resources! {
    "azure" azure Azure,
    "file" file File,
    "mssql" mssql MsSql,
    "mysql" mysql MySql,
    "postgres" postgres Postgres,
    "redis" redis Redis,
}

/// The server frees a lock as soon as the holder's session ends, even if the holder hasn't noticed.
#[cfg(feature = "postgres")]
#[test]
fn late_write_after_the_end_of_a_session_is_refused() {
    stopped_holder::after_session_kill::<resource::Postgres>("late_write_after_the_end_of_a_session_is_refused");
}
