//! Finds the URL options that select a separate set of locks, such as `db=1`. Neither the server's address nor a lock's
//! physical name reflects these options.

use std::collections::BTreeMap;

use super::secret::decoded;

/// Returns the options that select a server, database or account. Omits defaults and credentials.
pub(super) fn options(url: &str) -> BTreeMap<String, String> {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let (mut selected, mut user) = (BTreeMap::new(), None);
    for pair in query.split('&') {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (key, value) = (decoded(key), decoded(value));
        match (key.as_str(), value.as_str()) {
            ("db", "0") | ("port", "5432") | ("emulator", "false" | "0" | "no" | "off") => None,
            // All databases of a MySQL server share its locks.
            ("db" | "database" | "dbname", _) if url.starts_with("mysql:") || url.starts_with("mariadb:") => None,
            ("db" | "database" | "dbname", _) => selected.insert("database".into(), value),
            ("host" | "port" | "socket" | "instance" | "account" | "endpoint", _)
            | ("connect-string" | "connection-string-env" | "connection-string-file", _) => selected.insert(key, value),
            ("unix_socket", _) => selected.insert("socket".into(), value),
            ("emulator", _) => selected.insert(key, String::new()),
            ("connection-string", _) => selected.insert(key, azure_account(&value)),
            ("user" | "username", _) => user.replace(value),
            _ => None,
        };
    }
    // If the URL names no database, PostgreSQL uses the one that is named after the user.
    let has_path = address.splitn(4, '/').nth(3).is_some_and(|path| !path.is_empty());
    if let Some(user) = user.filter(|_| address.starts_with("postgres") && !has_path) {
        selected.entry("database".into()).or_insert(user);
    }
    selected
}

/// Returns the parts of a connection string that name the account.
fn azure_account(connection_string: &str) -> String {
    let names_account = |part: &&str| part.starts_with("accountname=") || part.starts_with("blobendpoint=");
    connection_string.to_lowercase().split(';').map(str::trim).filter(names_account).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_that_select_other_locks_count() {
        for (address, one, other, is_same) in [
            ("redis://h", "db=1", "db=2", false),
            ("redis://h", "db=0&user=a", "lease=5s&password=b", true),
            ("postgres://h", "dbname=a&user=b", "database=%61", true),
            ("postgres://h", "user=a", "user=b", false),
            ("postgres://h/db", "user=a", "user=b", true),
            ("postgres:///db", "host=/a", "host=/b", false),
            ("postgres:///db", "host=/a", "port=5432&host=/a", true),
            ("mysql:///db", "socket=/a", "socket=/b", false),
            ("mysql://", "unix_socket=/a", "unix_socket=/b", false),
            ("mssql://h", "instance=a", "", false),
            ("azblob://c", "account=a", "account=b", false),
            ("azblob://c", "emulator", "emulator=true", true),
            ("azblob://c", "connection-string=AccountName=a", "connection-string=AccountName=b", false),
            ("azblob://c", "connection-string=AccountName=a;AccountKey=k", "connection-string=AccountName=a", true),
        ] {
            let [first, second] = [one, other].map(|query| options(&format!("{address}?{query}")));
            assert_eq!(first == second, is_same, "{address}: {one} and {other}");
        }
    }
}
