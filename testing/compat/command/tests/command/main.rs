//! The command, used as its documentation tells scripts to use it.
//!
//! `PILOTMAN_COMMAND` names the program under test. A new flag, field or event passes, and a missing or different one
//! fails. Adapt a test only to a change that has its step in the changelog.
//!
//! A build with few backends is tested with `PILOTMAN_COMMAND_BACKENDS=file,memory,os`, which lists what it must have.

#![cfg(unix)]

mod addresses;
mod backends;
mod command;
mod conflicts;
mod cron;
mod environment;
mod events;
mod exit_status;
mod inspection;
mod job_rules;
mod jobs_and_elections;
mod limits;
mod manual;
mod names;
mod options;
mod page;
mod records;
mod reloads;
mod schedules;
mod schema;
mod ticks;
