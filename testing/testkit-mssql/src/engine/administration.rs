//! Executes `SET` options and `KILL`.

use super::run::Run;
use crate::wire::tokens::SqlError;

impl Run<'_> {
    pub(super) fn set_option(&mut self, option: &str, values: &[String]) -> Result<(), SqlError> {
        let is_on = values.first().is_some_and(|value| value == "ON");
        let number = values.first().and_then(|value| value.parse::<i64>().ok());
        match option {
            "LOCK_TIMEOUT" => {
                let timeout = number.filter(|timeout| *timeout >= -1);
                self.state.lock_timeout =
                    timeout.ok_or_else(|| SqlError::new(102, "Incorrect syntax near 'LOCK_TIMEOUT'."))?;
            }
            "XACT_ABORT" => self.state.xact_abort = is_on,
            "NOCOUNT" => self.state.no_count = is_on,
            "IMPLICIT_TRANSACTIONS" if is_on => {
                self.server.log_unknown("SET IMPLICIT_TRANSACTIONS ON".to_owned());
                return Err(SqlError::new(102, "The stand-in doesn't support implicit transactions."));
            }
            // Ignore all other options, because they don't affect locks.
            _ => {}
        }
        Ok(())
    }

    pub(super) fn kill(&mut self, target: i64) -> Result<(), SqlError> {
        if !self.server.settings().permissions.kill {
            return Err(SqlError::new(6102, "User does not have permission to use the KILL statement.").class(14));
        }
        if self.state.transactions > 0 {
            return Err(SqlError::new(6115, "KILL command cannot be used inside user transactions."));
        }
        if target == self.session.id.into() {
            return Err(SqlError::new(6104, "Cannot use KILL to kill your own process."));
        }
        // Session ids up to 50 belong to system processes.
        if (0..=50).contains(&target) {
            return Err(SqlError::new(6107, "Only user processes can be killed.").class(14));
        }
        let found = i32::try_from(target).is_ok_and(|target| self.server.kill(target));
        if found {
            Ok(())
        } else {
            Err(SqlError::new(6106, format!("Process ID {target} is not an active process ID.")))
        }
    }
}
