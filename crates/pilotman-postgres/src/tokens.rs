//! Fencing tokens, from a sequence that follows the server's clock.

use std::sync::atomic::Ordering;

use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::TokenFloor;

use crate::connect::Sequence;
use crate::failure;
use crate::key::PostgresKey;
use crate::options::Scope;
use crate::session::PostgresSession;
use crate::statements;

/// The server's time, as tokens have it.
pub(crate) const MICROSECONDS: &str = "(extract(epoch from pg_catalog.clock_timestamp())*1000000)::int8";

impl PostgresSession {
    fn sequence(&self) -> &Sequence {
        &self.connector.sequence
    }

    /// Its name in SQL, within a string.
    fn sequence_name(&self) -> String {
        self.connector.postgres.quoted_sequence().replace('\'', "''")
    }

    /// The next number, as an expression: -1 where the sequence is missing, since an error would abort the transaction.
    pub(crate) fn next_number(&self) -> String {
        format!("coalesce(pg_catalog.nextval(pg_catalog.to_regclass('{}')),-1)", self.sequence_name())
    }

    /// What the next token must be greater than; to be asked for before the statement with [`Self::next_number`] is sent.
    pub(crate) fn token_floor(&self) -> TokenFloor {
        let is_fixed = self.sequence().is_fixed.load(Ordering::Acquire);
        self.sequence().tokens.floor(if is_fixed { 0 } else { self.identity.began })
    }

    /// Makes sure, once, that the sequence is there and that its numbers increase from session to session.
    pub(crate) async fn ensure_sequence(&self) -> Result<()> {
        if self.sequence().is_known.load(Ordering::Acquire) {
            return Ok(());
        }
        let sql = format!(
            "select seqincrement>0 and seqcache=1 and not seqcycle and seqmin>=0, \
             seqmax>=9007199254740991 and pg_catalog.has_sequence_privilege(seqrelid,'UPDATE') \
             from pg_catalog.pg_sequence where seqrelid=pg_catalog.to_regclass('{}')",
            self.sequence_name()
        );
        let mut found = self.query(&sql).await.map_err(failure::of_statement)?;
        if statements::first_row(&found).is_none() {
            self.make_sequence().await?;
            found = self.query(&sql).await.map_err(failure::of_statement)?;
        }
        let is_true = |at: usize| statements::first_row(&found).and_then(|row| row.get(at)) == Some("t");
        if !is_true(0) {
            return Err(Error::misconfigured(format!(
                "the sequence {} can't be what fencing tokens come from",
                self.connector.postgres.quoted_sequence()
            ))
            .with_advice("it must increase, from 0 or more, without a cycle and with a cache of 1"));
        }
        self.sequence().is_fixed.store(!is_true(1), Ordering::Release);
        self.sequence().is_known.store(true, Ordering::Release);
        Ok(())
    }

    /// Makes the sequence. Several may do so at the same time, of whom all but one fail.
    async fn make_sequence(&self) -> Result<()> {
        let sql = format!("create sequence if not exists {}", self.connector.postgres.quoted_sequence());
        let Err(error) = self.query(&sql).await else { return Ok(()) };
        match ["23505", "42P07"].contains(&error.code().map_or("", |code| code.code())) {
            true => Ok(()),
            false => Err(failure::of_statement(error).with_advice(format!(
                "fencing tokens come from a sequence: have it made by somebody who may ({sql}), and grant usage and update on it"
            ))),
        }
    }

    /// A token for a hold of this session.
    pub(crate) async fn token(&self) -> Result<u64> {
        let floor = self.token_floor();
        let number = self.value(&format!("select {}", self.next_number())).await.map_err(failure::of_statement)?;
        self.token_of(number.as_deref(), floor).await
    }

    /// The same with a number that was made at the end of a wait. Others may have got greater ones since; then another is made.
    pub(crate) async fn token_after_wait(&self, number: &str) -> Result<u64> {
        let floor = self.token_floor();
        match number.parse::<u64>() {
            Ok(made) if made >= floor.least() => self.token_of(Some(number), floor).await,
            _ => self.token().await,
        }
    }

    /// Makes a token of what [`Self::next_number`] has given.
    pub(crate) async fn token_of(&self, number: Option<&str>, floor: TokenFloor) -> Result<u64> {
        let number: i64 = number.and_then(|number| number.parse().ok()).ok_or_else(|| {
            Error::new(ErrorKind::Internal, "the server answers with something that is no number").no_effect(false)
        })?;
        let Ok(number) = u64::try_from(number) else {
            self.sequence().tokens.record_gap();
            tracing::warn!(
                lock.backend = "postgres",
                "the sequence of the fencing tokens was dropped; it is made again"
            );
            self.make_sequence_again().await?;
            return self.raise(floor).await;
        };
        let (tokens, is_fixed) = (&self.sequence().tokens, self.sequence().is_fixed.load(Ordering::Acquire));
        match tokens.accept(number, floor) {
            // A pooler may have changed the server behind this session since it began.
            Some(token) if is_fixed || !self.identity.is_pooled() => Ok(token),
            None if is_fixed => Err(Error::misconfigured(format!(
                "the sequence {} has gone back to {number}, and this role may not raise it",
                self.connector.postgres.quoted_sequence()
            ))
            .with_advice("grant update on it")),
            _ => self.raise(floor).await,
        }
    }

    async fn make_sequence_again(&self) -> Result<()> {
        self.sequence().is_known.store(false, Ordering::Release);
        match self.scope() {
            Scope::Session => self.ensure_sequence().await,
            // Within the transaction of a hold, nobody else would see it before that ends.
            Scope::Transaction => {
                let other = Self::open(&self.connector).await?;
                let made = other.ensure_sequence().await;
                other.close().await;
                made
            }
        }
    }

    /// Has the sequence go on at the server's time. One session at a time does so, lest a slow one sets it back.
    async fn raise(&self, floor: TokenFloor) -> Result<u64> {
        let sequence = self.sequence_name();
        let lock = PostgresKey::of_sequence(&sequence).arguments();
        let sql = format!(
            "select pg_catalog.pg_advisory_lock({lock});\
             select pg_catalog.setval('{sequence}',greatest({MICROSECONDS},'{}'::int8,pg_catalog.nextval('{sequence}')));\
             select pg_catalog.pg_advisory_unlock({lock})",
            floor.least()
        );
        match self.query(&sql).await {
            Ok(messages) => {
                let number = statements::rows(&messages).nth(1).and_then(|row| row.get(0)?.parse().ok());
                let raised = number.map(|number| self.sequence().tokens.raised(number));
                raised.ok_or_else(|| Error::new(ErrorKind::Internal, "a sequence was set, and its number is missing"))
            }
            Err(error) => Err(self.after(error, &format!("select pg_catalog.pg_advisory_unlock({lock})")).await),
        }
    }
}
