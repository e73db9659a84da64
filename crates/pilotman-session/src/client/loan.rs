//! Keeps a connection in an unknown state out of its pool.

use super::traits::Connection;

/// A connection that is discarded when dropped, as after a cancellation, an error or a panic.
pub(crate) struct Loan<C: Connection>(Option<C>);

impl<C: Connection> Loan<C> {
    pub(crate) fn new(connection: C) -> Self {
        Self(Some(connection))
    }

    pub(crate) fn get(&self) -> &C {
        self.0.as_ref().expect("only the end of a loan takes its connection")
    }

    pub(crate) fn get_mut(&mut self) -> &mut C {
        self.0.as_mut().expect("only the end of a loan takes its connection")
    }

    pub(crate) fn return_to_pool(mut self) {
        self.0 = None;
    }
}

impl<C: Connection> Drop for Loan<C> {
    fn drop(&mut self) {
        if let Some(connection) = self.0.take() {
            connection.discard();
        }
    }
}
