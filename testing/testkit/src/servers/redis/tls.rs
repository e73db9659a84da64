//! A server that requires TLS and has two users.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use tempfile::TempDir;

use super::{Node, Setup};
use crate::certificates::Certificates;
use crate::servers::{Scratch, Started};

/// The password of the user `default`, which has all permissions.
pub const ADMIN_PASSWORD: &str = "admin-secret";
/// The name of a user with only the permissions needed for locking. They apply to keys and channels matching `lock:*`.
pub const LOCKER: &str = "locker";
/// The password of [`LOCKER`].
pub const LOCKER_PASSWORD: &str = "locker-secret";
/// The name of the plaintext admin socket in the server's directory. Connect with
/// [`Client::connect_unix`](super::Client::connect_unix), and send `AUTH` with [`ADMIN_PASSWORD`].
pub const ADMIN_SOCKET: &str = "admin.sock";

/// A Redis node that requires TLS and a password. It verifies the client certificate if one is presented.
#[derive(Debug)]
pub struct Tls {
    /// The server. The methods of [`Node`] connect to it without TLS.
    pub node: Node,
    /// The certificates, with the CA that a client must trust.
    pub certificates: Certificates,
}

impl Tls {
    /// Starts a server with a new certificate authority and these additional arguments.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start.
    pub fn start(extra: &[&str]) -> io::Result<Self> {
        let temp_dir = super::temp_dir()?;
        let setup = Setup::new(super::program(&super::REDIS)?);
        launch(setup, extra, &temp_dir.path().join("node"), Some(temp_dir.clone()))
    }

    /// Returns `rediss://USER:PASSWORD@127.0.0.1:PORT` for the user that has only locking permissions.
    pub fn url(&self) -> String {
        format!("rediss://{LOCKER}:{LOCKER_PASSWORD}@127.0.0.1:{}", self.node.port())
    }
}

pub(super) fn start(scratch: &Scratch) -> io::Result<Started> {
    let setup = Setup::new(scratch.program(&super::REDIS)?);
    let server = launch(setup, &[], scratch.path(), None)?;
    Ok(Started { urls: vec![server.url()], processes: vec![server.node.into_process()] })
}

fn launch(setup: Setup, extra: &[&str], directory: &Path, temp_dir: Option<Arc<TempDir>>) -> io::Result<Tls> {
    fs::create_dir_all(directory)?;
    let certificates = Certificates::make(directory)?;
    let users = directory.join("users.acl");
    fs::write(&users, acl_rules())?;
    let mut setup = Setup { tls: true, password: Some(ADMIN_PASSWORD), ..setup };
    let files = [
        ("--tls-cert-file", &certificates.server),
        ("--tls-key-file", &certificates.server_key),
        ("--tls-ca-cert-file", &certificates.ca),
        ("--aclfile", &users),
    ];
    for (option, file) in files {
        setup = setup.args([option.into(), file.clone().into_os_string()]);
    }
    setup = setup.args(["--tls-auth-clients", "optional"]).args(extra.iter().copied());
    Ok(Tls { node: Node::launch(setup, directory, temp_dir)?, certificates })
}

/// Returns the contents of the ACL file. `+info` and `+role` come last, because `-@dangerous` would revoke both.
fn acl_rules() -> String {
    format!(
        "user default on >{ADMIN_PASSWORD} ~* &* +@all\n\
         user {LOCKER} on >{LOCKER_PASSWORD} ~lock:* resetchannels &lock:* -@all +@read +@write +@scripting \
         +@connection +@pubsub +@transaction +time +wait -@dangerous +info +role\n"
    )
}
