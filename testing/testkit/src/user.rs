//! Drops privileges for servers that refuse to run as root.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The usual user id and group id of `nobody` on Linux, used if `/etc/passwd` has no entry for that user.
const NOBODY: (u32, u32) = (65534, 65534);

/// Returns the user and group to run servers as, or `None` if this process is not root and needn't switch users.
pub(crate) fn unprivileged() -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    Some(parse_nobody(&users).unwrap_or(NOBODY))
}

fn parse_nobody(users: &str) -> Option<(u32, u32)> {
    let mut fields = users.lines().find_map(|line| line.strip_prefix("nobody:"))?.split(':').skip(1);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Makes the program run without root permissions, in a directory that it can read.
pub(crate) fn drop_privileges(command: &mut Command, directory: &Path) {
    command.current_dir(directory).env("HOME", directory);
    if let Some((user, group)) = unprivileged() {
        // This also drops root's supplementary groups.
        command.uid(user).gid(group);
    }
}

/// Creates a directory that belongs to the server's user. That user needs access to the parent directories.
pub(crate) fn make_directory(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    change_owner(directory)
}

/// Creates a file that only the server's user can read.
pub(crate) fn write_secret(file: &Path, text: &str) -> io::Result<()> {
    fs::write(file, text)?;
    restrict_to_server_user(file)
}

/// Makes a file readable only by the server's user.
pub(crate) fn restrict_to_server_user(file: &Path) -> io::Result<()> {
    fs::set_permissions(file, fs::Permissions::from_mode(0o600))?;
    change_owner(file)
}

fn change_owner(path: &Path) -> io::Result<()> {
    match unprivileged() {
        Some((user, group)) => chown(path, Some(user), Some(group)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_parsed_from_passwd() {
        let users = "root:x:0:0:root:/root:/bin/bash\nnobody:x:99:98:nobody:/:/sbin/nologin\n";
        assert_eq!(parse_nobody(users), Some((99, 98)));
        assert_eq!(parse_nobody("root:x:0:0:root:/root:/bin/bash\n"), None);
    }
}
