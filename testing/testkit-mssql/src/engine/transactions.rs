//! Begins, commits and rolls back a session's transactions.

use super::run::Run;
use crate::wire::request::TransactionRequest;
use crate::wire::tokens::SqlError;

impl Run<'_> {
    pub(super) fn begin(&mut self) {
        self.state.transactions += 1;
        if self.state.transactions == 1 {
            let transaction = self.server.next_id();
            self.state.transaction = Some(transaction);
            self.reply.transaction_began(transaction);
        }
        self.publish_transaction_count();
    }

    pub(super) fn commit(&mut self) -> Result<(), SqlError> {
        if self.state.transactions == 0 {
            let message = "The COMMIT TRANSACTION request has no corresponding BEGIN TRANSACTION.";
            return Err(SqlError::new(3902, message));
        }
        self.state.transactions -= 1;
        if self.state.transactions == 0 {
            self.end_transaction(true);
        }
        self.publish_transaction_count();
        Ok(())
    }

    pub(super) fn rollback(&mut self) -> Result<(), SqlError> {
        if self.state.transactions == 0 {
            let message = "The ROLLBACK TRANSACTION request has no corresponding BEGIN TRANSACTION.";
            return Err(SqlError::new(3903, message));
        }
        self.state.transactions = 0;
        self.end_transaction(false);
        self.publish_transaction_count();
        Ok(())
    }

    /// Ends the transaction and releases its locks.
    fn end_transaction(&mut self, committed: bool) {
        if let Some(owner) = self.state.transaction_owner(self.session.id) {
            self.server.end_transaction(owner);
        }
        if let Some(transaction) = self.state.transaction.take() {
            self.reply.transaction_ended(transaction, committed);
        }
    }

    fn publish_transaction_count(&self) {
        let count = self.state.transactions;
        self.session.update_activity(|activity| activity.transactions = count);
    }

    /// Executes a *transaction manager request*: a TDS message that begins or ends a transaction without SQL.
    pub(super) fn transaction_request(&mut self, request: &TransactionRequest) -> Result<(), SqlError> {
        match request {
            TransactionRequest::Begin => self.begin(),
            TransactionRequest::Commit => self.commit()?,
            TransactionRequest::Rollback => self.rollback()?,
        }
        Ok(())
    }

    /// Checks that the request's transaction descriptor matches the session's open transaction.
    pub(super) fn check_transaction(&self, descriptor: u64) -> Result<(), SqlError> {
        match (descriptor, self.state.transaction) {
            (0, None) => Ok(()),
            (descriptor, Some(open)) if descriptor == open => Ok(()),
            (0, Some(_)) => {
                let message =
                    "New request is not allowed to start because it should come with valid transaction descriptor.";
                Err(SqlError::new(3989, message))
            }
            (descriptor, _) => {
                let message = format!("The server failed to resume the transaction. Desc:{descriptor:x}.");
                Err(SqlError::new(3971, message))
            }
        }
    }
}
