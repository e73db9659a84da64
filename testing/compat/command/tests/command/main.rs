//! The command, used as scripts have used it in each release.
//!
//! `PILOTMAN_COMMAND` names the program under test. These tests hold what users rely on, so they are never edited to suit a
//! change of the command: a new flag, field or event passes, a missing or different one fails.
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
mod limits;
mod manual;
mod names;
mod options;
mod page;
mod schema;
mod v0_1_1;
mod v0_1_2;
mod v0_1_3;
mod v0_1_4;
mod v0_1_5;
mod v0_1_6;
