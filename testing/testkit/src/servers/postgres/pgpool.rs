//! Runs Pgpool-II in front of a primary and its standbys.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use rustix::process::Signal;
use tempfile::TempDir;

use super::server::STARTUP_TIMEOUT;
use super::{LOCKER, PASSWORD, Postgres};
use crate::needs::PGPOOL;
use crate::process::Process;
use crate::servers::port;
use crate::{servers, user};

/// A Pgpool-II process on a loopback port. Dropping this value stops it.
#[derive(Debug)]
pub struct Pgpool {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    port: u16,
    _temp_dir: Arc<TempDir>,
}

impl Pgpool {
    /// Starts Debian's Pgpool-II for these nodes, with further lines for `pgpool.conf`.
    ///
    /// # Errors
    ///
    /// Fails if Pgpool-II is not installed or doesn't start. The error contains the end of its log.
    pub fn start(nodes: &[&Postgres], settings: &[&str]) -> io::Result<Self> {
        let program = servers::program(&PGPOOL)?;
        let temp_dir = servers::temp_dir("pgpool")?;
        let directory = temp_dir.path();
        user::make_directory(directory)?;
        user::write_secret(&directory.join("pool_passwd"), &format!("{LOCKER}:TEXT{PASSWORD}\n"))?;
        let (process, port) = port::start_on_free(|port| {
            let file = directory.join("pgpool.conf");
            fs::write(&file, configuration(nodes, directory, port) + &settings.join("\n") + "\n")?;
            let mut command = Command::new(&program);
            user::drop_privileges(&mut command, directory);
            command.args(["--dont-detach", "--config-file"]).arg(file);
            let log = directory.join("log");
            let mut process = Process::spawn("pgpool", command, &log)?.with_children(Signal::QUIT);
            let has_started = || fs::read_to_string(&log).is_ok_and(|text| text.contains("successfully started"));
            process.wait_ready(STARTUP_TIMEOUT, has_started)?;
            Ok(process)
        })?;
        Ok(Self { process, port, _temp_dir: temp_dir })
    }

    /// Returns the TCP port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the log file.
    pub fn log(&self) -> &Path {
        self.process.log()
    }
}

fn configuration(nodes: &[&Postgres], directory: &Path, port: u16) -> String {
    let directory = directory.display();
    let mut text = format!(
        "backend_clustering_mode = 'streaming_replication'\n\
         listen_addresses = '127.0.0.1'\n\
         port = {port}\n\
         pcp_listen_addresses = ''\n\
         socket_dir = '{directory}'\n\
         pcp_socket_dir = '{directory}'\n\
         logdir = '{directory}'\n\
         pid_file_name = '{directory}/pgpool.pid'\n\
         sr_check_user = '{LOCKER}'\n"
    );
    for (index, node) in nodes.iter().enumerate() {
        text += &format!("backend_hostname{index} = '127.0.0.1'\nbackend_port{index} = {}\n", node.port());
    }
    text
}
