//! The system views that the stand-in supports.

use super::error::{Stop, no_object};
use super::procedures::PRINCIPALS;
use super::run::Run;
use super::session::Session;
use crate::locks::{Held, Key};
use crate::wire::bytes::LONE_SURROGATE;
use crate::wire::tokens::SqlError;
use crate::wire::types::{Type, Value};

#[derive(Debug, Clone)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) kind: Type,
}

#[derive(Debug)]
pub(super) struct View {
    pub(super) columns: Vec<Column>,
    pub(super) rows: Vec<Vec<Value>>,
}

fn column(name: &str, kind: Type) -> Column {
    Column { name: name.to_owned(), kind }
}

const TEXT: Type = Type::Text(Some(256));

fn text(text: impl Into<String>) -> Value {
    Value::Text(text.into())
}

fn number(number: impl Into<i64>) -> Value {
    Value::Int(number.into())
}

impl Run<'_> {
    pub(super) fn view(&mut self, name: &str) -> Result<View, Stop> {
        let unqualified = name.rsplit('.').next().unwrap_or(name).to_lowercase();
        match unqualified.as_str() {
            "dm_tran_locks" => Ok(self.tran_locks()?),
            "dm_exec_sessions" => Ok(self.exec_sessions()),
            "sequences" => Ok(self.sequences_view()),
            _ if !name.to_lowercase().starts_with("sys.") => Ok(self.table_view(name)?),
            _ => {
                self.server.log_unknown(format!("FROM {name}"));
                Err(no_object(name).into())
            }
        }
    }

    fn require_view_server_state(&self) -> Result<(), SqlError> {
        if self.server.settings().permissions.view_server_state {
            return Ok(());
        }
        let message = "VIEW SERVER STATE permission was denied on object 'server', database 'master'.";
        Err(SqlError::new(300, message).class(14))
    }

    /// Returns all sessions, or only the current one if the login lacks `VIEW SERVER STATE`.
    fn visible_sessions(&self) -> Vec<std::sync::Arc<Session>> {
        let may_see_all = self.server.settings().permissions.view_server_state;
        let own_id = self.session.id;
        self.server.sessions().into_iter().filter(|session| may_see_all || session.id == own_id).collect()
    }

    fn tran_locks(&self) -> Result<View, SqlError> {
        self.require_view_server_state()?;
        let columns = vec![
            column("resource_type", TEXT),
            column("resource_database_id", Type::Int),
            column("resource_description", TEXT),
            column("request_mode", TEXT),
            column("request_status", TEXT),
            column("request_session_id", Type::Int),
        ];
        let mut rows = Vec::new();
        // Every session holds a shared lock on its database, so that nobody drops the database.
        for session in self.server.sessions() {
            let database = self.database_id(&session.activity().database);
            rows.push(vec![text("DATABASE"), database, text(""), text("S"), text("GRANT"), number(session.id)]);
        }
        let holds_and_waits = self.server.locks().rows();
        rows.extend(holds_and_waits.iter().map(|row| self.lock_row(row)));
        Ok(View { columns, rows })
    }

    fn lock_row(&self, row: &Held) -> Vec<Value> {
        let status = match (row.granted, row.converts) {
            (true, _) => "GRANT",
            (false, true) => "CONVERT",
            (false, false) => "WAIT",
        };
        vec![
            text("APPLICATION"),
            self.database_id(&row.key.database),
            // The real server may pad this column with spaces.
            text(format!("{}    ", description(&row.key))),
            text(row.mode.short_name()),
            text(status),
            number(row.owner.session),
        ]
    }

    fn exec_sessions(&self) -> View {
        let columns = vec![
            column("session_id", Type::SmallInt),
            column("host_name", TEXT),
            column("program_name", TEXT),
            column("login_name", TEXT),
            // On the real server, this column is a `datetime`.
            column("login_time", TEXT),
        ];
        let row = |session: &Session| {
            let time = text(session.login_time.as_micros().to_string());
            vec![number(session.id), text(&session.host), text(&session.program), text(&session.login), time]
        };
        View { columns, rows: self.visible_sessions().iter().map(|session| row(session)).collect() }
    }

    fn sequences_view(&self) -> View {
        let columns = vec![
            column("object_id", Type::Int),
            column("increment", Type::BigInt),
            column("minimum_value", Type::BigInt),
            column("maximum_value", Type::BigInt),
            column("is_cycling", Type::Bit),
            column("current_value", Type::BigInt),
        ];
        let sequences = self.server.sequences().in_database(&self.state.database);
        let rows = sequences.into_iter().map(|sequence| {
            vec![
                number(sequence.object_id),
                number(sequence.increment),
                number(sequence.min_value),
                number(sequence.max_value),
                Value::Bit(sequence.cycles),
                number(sequence.last.unwrap_or(sequence.start)),
            ]
        });
        let rows = rows.collect();
        View { columns, rows }
    }
}

/// Formats `resource_description`: the principal's id, the first 32 characters of the resource, and a hash of the whole
/// resource.
fn description(key: &Key) -> String {
    let principal = PRINCIPALS.iter().find(|(name, _)| *name == key.principal).map_or(0, |(_, id)| *id);
    // The documented length is in UTF-16 units, so a surrogate pair may be split.
    let units: Vec<u16> = key.resource.encode_utf16().take(32).collect();
    let start: String = char::decode_utf16(units).map(|decoded| decoded.unwrap_or(LONE_SURROGATE)).collect();
    // The 32-bit FNV-1a hash.
    let hash =
        key.resource.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("{principal}:[{start}]:({hash:08x})")
}
