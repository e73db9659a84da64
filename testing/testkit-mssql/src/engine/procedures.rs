//! `sp_getapplock` and `sp_releaseapplock`, as Microsoft documents them.

use std::time::Duration;

use super::applocks::BAD_CALL;
use super::calls::{Outcome, missing_parameter};
use super::error::{Stop, denied};
use super::run::Run;
use crate::locks::{Key, Mode, Owner};
use crate::wire::request::Parameter;
use crate::wire::tokens::SqlError;
use crate::wire::types::Value;

const GET: &str = "sp_getapplock";
const RELEASE: &str = "sp_releaseapplock";

/// The name and id of each principal that every database has. Each lock belongs to one of these principals.
pub(super) const PRINCIPALS: [(&str, i64); 4] = [("public", 0), ("dbo", 1), ("guest", 2), ("db_owner", 16384)];

/// The named and positional arguments of a call.
struct Arguments<'a> {
    names: &'a [&'a str],
    given: Vec<Option<&'a Value>>,
}

impl<'a> Arguments<'a> {
    fn of(procedure: &str, names: &'a [&'a str], parameters: &'a [Parameter]) -> Result<Self, SqlError> {
        let mut given = vec![None; names.len()];
        for (index, parameter) in parameters.iter().enumerate() {
            let index = if parameter.name.is_empty() {
                Some(index).filter(|index| *index < names.len())
            } else {
                names.iter().position(|name| name.eq_ignore_ascii_case(&parameter.name))
            };
            let Some(index) = index else {
                let message = format!("{} is not a parameter for procedure {procedure}.", parameter.name);
                return Err(SqlError::new(8145, message).state(2).raised_in(procedure));
            };
            given[index] = Some(&parameter.value);
        }
        Ok(Self { names, given })
    }

    fn get(&self, name: &str) -> Option<&'a Value> {
        let index = self.names.iter().position(|known| *known == name)?;
        self.given.get(index).copied().flatten()
    }
}

impl Run<'_> {
    pub(super) fn get_applock(&mut self, parameters: &[Parameter]) -> Result<Outcome, Stop> {
        self.require_execute_permission(GET)?;
        let names = ["@Resource", "@LockMode", "@LockOwner", "@LockTimeout", "@DbPrincipal"];
        let arguments = Arguments::of(GET, &names, parameters)?;
        let Some(resource) = arguments.get("@Resource") else {
            return Err(missing_parameter(GET, "@Resource").into());
        };
        let Some(mode) = arguments.get("@LockMode") else {
            return Err(missing_parameter(GET, "@LockMode").into());
        };
        let Value::Text(resource) = resource else { return Ok(Outcome::failed(BAD_CALL, bad_resource(GET))) };
        let Some(mode) = Mode::requested(&mode.text()) else {
            return Ok(unrecognised(GET, &mode.text(), "@LockMode"));
        };
        let owner = match self.applock_owner(GET, arguments.get("@LockOwner")) {
            Ok(Some(owner)) => owner,
            Ok(None) => {
                let message =
                    "You attempted to acquire a transactional application lock without an active transaction.";
                return Ok(Outcome::failed(BAD_CALL, SqlError::new(15626, message).class(0).raised_in(GET)));
            }
            Err(outcome) => return Ok(outcome),
        };
        let timeout = match arguments.get("@LockTimeout") {
            None | Some(Value::Null) => self.state.lock_timeout,
            Some(timeout) => timeout.to_integer(),
        };
        let timeout = match timeout {
            -1 => None,
            timeout => match u64::try_from(timeout) {
                Ok(timeout) => Some(Duration::from_millis(timeout)),
                Err(_) => {
                    let error =
                        SqlError::new(1227, format!("An invalid application lock time-out was passed to {GET}."));
                    return Ok(Outcome::failed(BAD_CALL, error.state(2).raised_in(GET)));
                }
            },
        };
        let principal = match principal(arguments.get("@DbPrincipal")) {
            Ok(principal) => principal,
            Err(error) => return Ok(Outcome::failed(BAD_CALL, error.raised_in(GET))),
        };
        let key = Key::new(&self.state.database, &principal, resource);
        let status = self.server.acquire(self.session, owner, &key, mode, timeout)?;
        Ok(Outcome::status(status))
    }

    pub(super) fn release_applock(&mut self, parameters: &[Parameter]) -> Result<Outcome, Stop> {
        self.require_execute_permission(RELEASE)?;
        let arguments = Arguments::of(RELEASE, &["@Resource", "@LockOwner", "@DbPrincipal"], parameters)?;
        let Some(resource) = arguments.get("@Resource") else {
            return Err(missing_parameter(RELEASE, "@Resource").into());
        };
        let Value::Text(resource) = resource else { return Ok(Outcome::failed(BAD_CALL, bad_resource(RELEASE))) };
        let owner = match self.applock_owner(RELEASE, arguments.get("@LockOwner")) {
            Ok(Some(owner)) => owner,
            Ok(None) => return Ok(Outcome::failed(BAD_CALL, no_transaction().raised_in(RELEASE))),
            Err(outcome) => return Ok(outcome),
        };
        let principal = match principal(arguments.get("@DbPrincipal")) {
            Ok(principal) => principal,
            Err(error) => return Ok(Outcome::failed(BAD_CALL, error.raised_in(RELEASE))),
        };
        let key = Key::new(&self.state.database, &principal, resource);
        if self.server.release(owner, &key) {
            return Ok(Outcome::status(0));
        }
        let message = format!(
            "Cannot release the application lock (Database Principal: '{principal}', Resource: '{}') because it is not currently held.",
            key.resource
        );
        Ok(Outcome::failed(BAD_CALL, SqlError::new(1223, message).raised_in(RELEASE)))
    }

    fn require_execute_permission(&self, procedure: &str) -> Result<(), SqlError> {
        if self.server.settings().permissions.execute { Ok(()) } else { Err(denied("EXECUTE", procedure)) }
    }

    /// Returns the owner that `@LockOwner` names, by default the transaction. Returns `None` if that owner is the
    /// transaction, but no transaction is open.
    fn applock_owner(&self, procedure: &str, argument: Option<&Value>) -> Result<Option<Owner>, Outcome> {
        let argument = match argument {
            None | Some(Value::Null) => "Transaction".to_owned(),
            Some(argument) => argument.text(),
        };
        if argument.trim_end().eq_ignore_ascii_case("Session") {
            return Ok(Some(Owner::session(self.session.id)));
        }
        if !argument.trim_end().eq_ignore_ascii_case("Transaction") {
            return Err(unrecognised(procedure, &argument, "@LockOwner"));
        }
        Ok(self.state.transaction_owner(self.session.id))
    }
}

/// Returns the error for a call that needs a transaction when none is open.
pub(super) fn no_transaction() -> SqlError {
    SqlError::new(3918, "The statement or function must be executed in the context of a user transaction.")
}

/// Returns the canonical spelling of a principal.
///
/// # Errors
///
/// Returns error 1202 if the principal doesn't exist.
pub(super) fn principal(argument: Option<&Value>) -> Result<String, SqlError> {
    let argument = match argument {
        None => "public".to_owned(),
        Some(argument) => argument.text(),
    };
    let known = PRINCIPALS.iter().map(|(name, _)| *name).find(|known| known.eq_ignore_ascii_case(argument.trim_end()));
    known.map(str::to_owned).ok_or_else(|| {
        SqlError::new(1202, format!("The database principal '{argument}' does not exist, or user is not a member."))
    })
}

fn bad_resource(procedure: &str) -> SqlError {
    SqlError::new(1224, format!("An invalid application lock resource was passed to {procedure}."))
        .state(5)
        .raised_in(procedure)
}

/// Returns the outcome for an unknown value of `parameter`. The procedure reports such a value in an informational
/// message, not as an error.
fn unrecognised(procedure: &str, value: &str, parameter: &str) -> Outcome {
    let message = format!("Option '{value}' not recognized for '{parameter}' parameter.");
    Outcome::failed(BAD_CALL, SqlError::new(15625, message).class(0).raised_in(procedure))
}
