//! Fencing tokens, from a sequence that follows the server's clock.

use std::sync::atomic::Ordering;

use pilotman_core::backend::{BackendError, Effect, Finding};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::TokenFloor;
use pilotman_session::unstable::search_path;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::{Connector, Purpose, Sequence};
use crate::failure;
use crate::hold_transaction::TransactionHold;
use crate::key::PostgresKey;
use crate::options::Scope;
use crate::session::PostgresSession;
use crate::statements;

/// The server's time in microseconds since 1970.
pub(crate) const NOW_MICROS: &str = "(extract(epoch from pg_catalog.clock_timestamp())*1000000)::int8";

/// A `pg_sequence` condition: each value is greater than all earlier ones, whichever session draws it.
pub(crate) const IS_INCREASING: &str = "seqincrement>0 and seqcache=1 and not seqcycle and seqmin>=0";
/// A `pg_sequence` condition: the maximum is at least 2^53 - 1, which is high enough for clock-based tokens.
pub(crate) const FITS_CLOCK: &str = "seqmax>=9007199254740991";

/// How far a token may lag behind the server's clock. `pg_restore` sets the sequence back without ending a session, so
/// only a comparison with the clock reveals a restore.
const MAX_LAG_MICROS: i64 = 1_000_000;

/// What the sequence has returned for a hold.
pub(crate) enum Drawn {
    Token(u64),
    /// The number may be a repeat, so the sequence must be raised.
    TooLow(Raise),
    /// The sequence was dropped, so it must be created and then raised.
    NoSequence(Raise),
}

impl Drawn {
    pub(crate) fn needs_raise(&self) -> bool {
        !matches!(self, Self::Token(_))
    }
}

/// The bounds for the token of a raise.
pub(crate) struct Raise {
    floor: TokenFloor,
    /// The server's time at a moment when the lock was held. The tokens of all earlier holders are below it.
    held_at: i64,
}

impl Connector {
    /// Returns the sequence's name, escaped for a string literal.
    fn sequence_name(&self) -> String {
        self.postgres.quoted_sequence().replace('\'', "''")
    }

    /// Returns the query for [`Sequence::validate`].
    pub(crate) fn sequence_query(&self) -> String {
        let other_schema = self.postgres.other_schema_sql(&self.postgres.quoted_sequence());
        format!(
            "select {},(select case when not ({IS_INCREASING}) then 'invalid' when not ({FITS_CLOCK}) then 'small' \
             when pg_catalog.has_sequence_privilege(seqrelid,'UPDATE') then 'raise' else 'use' end \
             from pg_catalog.pg_sequence where seqrelid=pg_catalog.to_regclass('{}'))",
            other_schema.as_deref().unwrap_or("null"),
            self.sequence_name()
        )
    }
}

/// Why a sequence gives no tokens.
pub(crate) enum Flaw {
    Missing,
    /// Its name has no schema, and leads to this one instead of `public`.
    OtherSchema(String),
    /// It doesn't satisfy [`IS_INCREASING`].
    NotIncreasing,
    /// It doesn't satisfy [`FITS_CLOCK`].
    TooSmall,
    NoUpdateRight,
}

/// Returns the problem of a sequence whose maximum is below the clock. After a failover, it couldn't be raised.
pub(crate) fn too_small(sequence: &str) -> Finding {
    let what = format!("the maximum of the sequence {sequence} is too low, so fencing tokens can repeat after a crash");
    Finding::problem("tokens", what).advice(format!("run: alter sequence {sequence} as bigint no maxvalue"))
}

/// Returns the problem of a role that may not raise the sequence.
pub(crate) fn no_update_right(sequence: &str) -> Finding {
    let what = format!("the role may not raise the sequence {sequence}, so fencing tokens can repeat after a crash");
    Finding::problem("tokens", what).advice(format!("grant usage, update on sequence {sequence} to this role"))
}

impl Sequence {
    /// Records the result of [`Connector::sequence_query`]. Returns `None` if the sequence can give tokens.
    ///
    /// A flaw isn't recorded, so the next request notices if somebody has mended it.
    pub(crate) fn validate(&self, found: &[SimpleQueryMessage]) -> Option<Flaw> {
        let column = |index: usize| statements::first_row(found).and_then(|row| row.get(index));
        let flaw = match (column(0), column(1)) {
            (Some(schema), _) => Flaw::OtherSchema(schema.to_owned()),
            (None, None) => Flaw::Missing,
            (None, Some("raise")) => {
                self.is_validated.store(true, Ordering::Release);
                return None;
            }
            (None, Some("use")) => Flaw::NoUpdateRight,
            (None, Some("small")) => Flaw::TooSmall,
            (None, Some(_)) => Flaw::NotIncreasing,
        };
        Some(flaw)
    }
}

impl PostgresSession {
    fn sequence(&self) -> &Sequence {
        &self.connector.sequence
    }

    pub(crate) fn has_validated_sequence(&self) -> bool {
        self.sequence().is_validated.load(Ordering::Acquire)
    }

    /// Returns the key of the lock that protects the sequence. Sessions share that lock while they draw a number, and
    /// [`Self::raise`] takes it exclusively.
    pub(crate) fn sequence_lock(&self) -> PostgresKey {
        PostgresKey::for_sequence(&self.connector.sequence_name())
    }

    /// Returns an expression whose value is the next number and the server's time, separated by a space. The
    /// expression holds [`Self::sequence_lock`] in shared mode until the transaction ends. A missing sequence gives the
    /// number -1, because an error would abort the transaction.
    pub(crate) fn next_number_sql(&self) -> String {
        let timeout = self.lock_timeout_sql();
        let remaining = self.remaining_lock_timeout_sql();
        // `case` forces the calls to run in this order. The subquery runs only once, however many numbers a statement
        // draws. `nextval` can wait too, so it gets what the first wait has left of the limit.
        let sequence = format!(
            "(select case when {timeout} is null then null \
             when pg_catalog.pg_advisory_xact_lock_shared({}) is null then null \
             when {remaining} is null then null else pg_catalog.to_regclass('{}') end)",
            self.sequence_lock().arguments(),
            self.connector.sequence_name()
        );
        format!("coalesce(pg_catalog.nextval({sequence}),-1)::text||' '||{NOW_MICROS}::text")
    }

    /// Returns the lower bound of the next token. Call it before sending [`Self::next_number_sql`].
    pub(crate) fn token_floor(&self) -> TokenFloor {
        self.sequence().tokens.floor(self.identity.began_micros)
    }

    /// Checks once that the sequence has no [`Flaw`]. Creates the sequence if it is missing.
    pub(crate) async fn ensure_sequence(&self) -> Result<()> {
        if self.has_validated_sequence() {
            return Ok(());
        }
        let mut flaw = self.find_flaw().await?;
        if matches!(flaw, Some(Flaw::Missing)) {
            self.create_sequence().await?;
            flaw = self.find_flaw().await?;
        }
        let sequence = self.connector.postgres.quoted_sequence();
        match flaw {
            None => Ok(()),
            Some(Flaw::OtherSchema(schema)) => {
                Err(search_path::problem("token-sequence", &sequence, &schema).into_refusal())
            }
            Some(Flaw::TooSmall) => Err(too_small(&sequence).into_refusal()),
            Some(Flaw::NoUpdateRight) => Err(no_update_right(&sequence).into_refusal()),
            Some(Flaw::Missing | Flaw::NotIncreasing) => {
                Err(Error::misconfigured(format!("the sequence {sequence} can't be used for fencing tokens"))
                    .with_advice("use a sequence that increases from 0 or more, without a cycle and with a cache of 1"))
            }
        }
    }

    async fn find_flaw(&self) -> Result<Option<Flaw>> {
        let found = self.query(&self.connector.sequence_query()).await.map_err(failure::statement_error)?;
        Ok(self.sequence().validate(&found))
    }

    /// Creates the sequence. Succeeds if another client has just created it.
    async fn create_sequence(&self) -> Result<()> {
        let sql = format!("create sequence if not exists {}", self.connector.postgres.quoted_sequence());
        let advice = format!(
            "fencing tokens come from a sequence: let an administrator create it ({sql}), and grant usage and update \
             on it"
        );
        match self.write(&sql).await {
            Err(error) if !failure::is_duplicate(&error) => Err(failure::statement_error_with_advice(error, advice)),
            _ => Ok(()),
        }
    }

    /// Returns a new token for a hold of this session.
    pub(crate) async fn token(&self) -> Result<u64> {
        let floor = self.token_floor();
        let next = self.next_number_sql();
        let sql = match self.scope() {
            Scope::Session => format!("select {next}"),
            // The rollback frees the sequence's lock, but doesn't undo `nextval`.
            _ => format!("savepoint token;select {next};rollback to token;release token"),
        };
        let drawn = self.query_value(&sql).await.map_err(failure::statement_error)?;
        let token = self.token_from(self.check_number(drawn.as_deref(), floor)?).await?;
        if let Some(hold) = self.transaction_hold() {
            self.move_to_new_transaction(hold).await?;
        }
        Ok(token)
    }

    /// Draws `count` numbers in one statement, for holds with session scope. Returns the values of
    /// [`Self::next_number_sql`].
    pub(crate) async fn draw_numbers(&self, count: usize) -> Result<Vec<String>> {
        let sql = format!("select {} from pg_catalog.generate_series(1,{count})", self.next_number_sql());
        let messages = self.query(&sql).await.map_err(failure::statement_error)?;
        Ok(statements::rows(&messages).filter_map(|row| row.get(0)).map(str::to_owned).collect())
    }

    /// Returns the drawn numbers that are tokens for the sharers of a hold.
    ///
    /// The hold's own token is above those of all earlier holders. So any number that is greater still is a token, and
    /// needs no raise. If the sequence has gone back or was dropped since, the next grant repairs it.
    pub(crate) fn sharer_tokens(&self, drawn: impl Iterator<Item = String>, floor: TokenFloor) -> Vec<u64> {
        let numbers = drawn.filter_map(|drawn| drawn.split_once(' ')?.0.parse().ok());
        numbers.map_while(|number| self.sequence().tokens.accept(number, floor)).collect()
    }

    /// Continues the session's hold in a new transaction. Writing to the sequence has given the old one a transaction
    /// id, which would stop `VACUUM` for as long as the hold lasts.
    async fn move_to_new_transaction(&self, hold: TransactionHold) -> Result<()> {
        let sql = statements::move_to_new_transaction(self, hold.key, hold.mode);
        let Err(error) = self.query(&sql).await else { return Ok(()) };
        Err(self.undo_after_error(error, &hold.abort_sql()).await)
    }

    /// Decides whether the result of [`Self::next_number_sql`] is a token. It must have been drawn while the lock was
    /// held.
    pub(crate) fn check_number(&self, drawn: Option<&str>, floor: TokenFloor) -> Result<Drawn> {
        let parse = |(number, now): (&str, &str)| number.parse::<i64>().ok().zip(now.parse::<i64>().ok());
        let (number, now) = drawn.and_then(|drawn| parse(drawn.split_once(' ')?)).ok_or_else(|| {
            Error::new(ErrorKind::Internal, "the server returned no number for a fencing token")
                .with_effect(Effect::Unknown)
        })?;
        let is_recent = now.saturating_sub(number) <= MAX_LAG_MICROS;
        let raise = Raise { floor, held_at: now };
        let Ok(number) = u64::try_from(number) else {
            self.sequence().tokens.record_gap();
            logs::warn!(lock.backend = "postgres", "the fencing token sequence was dropped; creating it again");
            return Ok(Drawn::NoSequence(raise));
        };
        match self.sequence().tokens.accept(number, floor) {
            // A pooler may have moved this session to another server since the session began. So a pooled session
            // raises the sequence for every token.
            Some(token) if is_recent && !self.identity.is_pooled() => Ok(Drawn::Token(token)),
            _ => Ok(Drawn::TooLow(raise)),
        }
    }

    /// Returns the token, after a raise if that is needed.
    pub(crate) async fn token_from(&self, drawn: Drawn) -> Result<u64> {
        // Boxing keeps the future small for a number that is a token already.
        match drawn {
            Drawn::Token(token) => Ok(token),
            Drawn::TooLow(raise) => Box::pin(self.raise(raise)).await,
            Drawn::NoSequence(raise) => {
                Box::pin(self.recreate_sequence()).await?;
                Box::pin(self.raise(raise)).await
            }
        }
    }

    async fn recreate_sequence(&self) -> Result<()> {
        self.sequence().is_validated.store(false, Ordering::Release);
        match self.scope() {
            Scope::Session => self.ensure_sequence().await,
            // Use another session. A race with another client that creates the sequence would abort the hold's
            // transaction.
            _ => {
                let other = Self::open(&self.connector, Purpose::Locks, None).await?;
                let created = other.ensure_sequence().await;
                other.close().await;
                created
            }
        }
    }

    /// Raises the sequence to the server's time, and returns the new value as a token. If the sequence is already
    /// high enough, this only draws its next number. So only the first raise of a batch calls `setval`, and waits for a
    /// commit.
    ///
    /// The exclusive lock keeps other sessions from drawing a number meanwhile. Otherwise, a delayed `setval` could set
    /// the sequence back, and a number that another session has drawn would be drawn again.
    async fn raise(&self, Raise { floor, held_at }: Raise) -> Result<u64> {
        let sequence = self.connector.sequence_name();
        let lock = self.sequence_lock().arguments();
        let timeout = self.lock_timeout_sql();
        let remaining = self.remaining_lock_timeout_sql();
        let least = floor.least();
        let enough = format!("greatest('{held_at}'::int8,'{least}'::int8)");
        let wanted = format!("greatest({NOW_MICROS},'{least}'::int8)");
        // `wanted` is below `enough` if the clock was set back, and `setval` must never lower the sequence.
        let sql = format!(
            "select {timeout};select pg_catalog.pg_advisory_lock({lock});select {remaining};\
             select case when drawn>=least(enough,wanted) then drawn \
             else pg_catalog.setval('{sequence}',wanted) end from \
             (select pg_catalog.nextval('{sequence}') as drawn,{enough} as enough,{wanted} as wanted offset 0) s;\
             select pg_catalog.pg_advisory_unlock({lock})"
        );
        match self.query(&sql).await {
            Ok(messages) => {
                let number = statements::rows(&messages).nth(3).and_then(|row| row.get(0)?.parse().ok());
                let raised = number.map(|number| self.sequence().tokens.raised(number));
                raised.ok_or_else(|| {
                    Error::new(ErrorKind::Internal, "the server returned no number for the raised sequence")
                })
            }
            Err(error) => {
                Err(self.undo_after_error(error, &format!("select pg_catalog.pg_advisory_unlock({lock})")).await)
            }
        }
    }
}
