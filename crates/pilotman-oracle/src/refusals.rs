//! The setups that the backend refuses. An attempt fails with the same words that the doctor uses.

use pilotman_core::backend::Finding;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use crate::driver::Failure;
use crate::session::OracleSession;
use crate::statements::{self, number, text};
use crate::tokens::Settings;

/// A setup that is refused: its harm, and the way out.
pub(crate) struct Refusal {
    harm: String,
    way_out: String,
}

impl Refusal {
    pub(crate) fn pooled_server() -> Self {
        Self {
            harm: "the server is pooled: its sessions pass to other clients with their locks".into(),
            way_out: "use a dedicated server (SERVER=DEDICATED)".into(),
        }
    }

    /// Returns the refusal of a sequence that the user may not advance after the database has been opened again.
    pub(crate) fn unraisable(sequence: &str, user: &str) -> Self {
        Self {
            harm: format!("the user can't raise the sequence {sequence}, so tokens could repeat after a restore"),
            way_out: format!("GRANT ALTER ON {sequence} TO {user}"),
        }
    }

    pub(crate) fn into_error(self) -> Error {
        Error::misconfigured(self.harm).with_advice(self.way_out)
    }

    pub(crate) fn into_problem(self, about: &'static str) -> Finding {
        Finding::problem(about, self.harm).advice(self.way_out)
    }
}

impl OracleSession {
    /// Returns whether the session is known to be on a pooled server. Few users may read `V$SESSION`.
    pub(crate) async fn is_on_pooled_server(&mut self) -> Result<bool> {
        let answer = self.query(statements::failover()).await;
        let rows = self.evidence(answer)?.unwrap_or_default();
        Ok(rows.first().and_then(|row| text(row, 2)).as_deref() == Some("POOLED"))
    }

    /// Fails if this session must grant no lock.
    pub(crate) fn refuse_pooled_server(&self) -> Result<()> {
        if self.is_pooled { Err(Refusal::pooled_server().into_error()) } else { Ok(()) }
    }

    /// Returns a refusal if a sequence with these settings could give a token that is lower than an earlier one.
    pub(crate) async fn sequence_refusal(&mut self, settings: &Settings) -> Result<Option<Refusal>> {
        let (flaw, clause) = if !settings.is_increasing {
            ("descends or cycles, so it can't be used for fencing tokens", "INCREMENT BY 1 NOCYCLE")
        } else if !settings.fits_clock {
            ("has a maximum that is too low for the clock, so tokens could repeat after a restore", "NOMAXVALUE")
        } else if !settings.is_ordered && self.is_on_cluster().await? {
            ("is not ordered, so each instance of the cluster (RAC) gives tokens from its own range", "ORDER")
        } else {
            return Ok(None);
        };
        let sequence = &self.oracle().token_sequence;
        let harm = format!("the sequence {sequence} {flaw}");
        Ok(Some(Refusal { harm, way_out: format!("ALTER SEQUENCE {sequence} {clause}") }))
    }

    async fn is_on_cluster(&mut self) -> Result<bool> {
        let answer = self.run(statements::is_cluster()).await;
        Ok(self.evidence(answer)?.is_some_and(|outputs| number(&outputs, 0) == Some(1)))
    }

    /// Returns `None` for a check that has failed, which refuses nothing. Fails if the session has ended.
    fn evidence<T>(&self, answer: Result<T, Failure>) -> Result<Option<T>> {
        match answer {
            Ok(answer) => Ok(Some(answer)),
            Err(failure) if self.is_lost => Err(self.error(failure)),
            Err(failure) => {
                logs::debug!(error = %failure, "a check of the database has failed");
                Ok(None)
            }
        }
    }
}
