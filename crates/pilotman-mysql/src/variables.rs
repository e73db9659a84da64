//! Reads the variables that only some kinds of server have.

use mysql_async::Row;
use pilotman_core::unstable::logs;
use pilotman_session::unstable::cluster;

use crate::statements::text;

/// Returns the statement that reads them. Unlike `@@name`, it doesn't fail for a variable that the server lacks. It
/// follows the settings in a login's request, so that its failure doesn't affect them.
pub(crate) fn query() -> String {
    format!("SHOW VARIABLES WHERE Variable_name IN ({},'tidb_config')", cluster::VARIABLES)
}

/// The answer to [`query`].
pub(crate) struct Variables(Vec<(String, String)>);

impl Variables {
    /// Returns `None` if the query has failed.
    pub(crate) fn new(answer: mysql_async::Result<Vec<Row>>) -> Option<Self> {
        let rows = answer.inspect_err(|error| logs::debug!(%error, "can't read the server's variables")).ok()?;
        Some(Self(rows.iter().filter_map(|row| text(row, 0).zip(text(row, 1))).collect()))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }
}
