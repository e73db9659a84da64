//! Evaluates the functions that report server properties, database properties and permissions.

use super::run::Run;
use super::sequences::object_key;
use crate::wire::types::Value;

impl Run<'_> {
    /// Evaluates the function `name`. Returns `None` if this module has no such function for these arguments.
    pub(super) fn server_function(&self, name: &str, values: &[Value]) -> Option<Value> {
        let settings = self.server.settings();
        match (name, values) {
            ("DB_NAME", []) => Some(Value::Text(self.state.database.clone())),
            ("DB_ID", []) => Some(self.database_id(&self.state.database)),
            ("OBJECT_ID", [name, ..]) => Some(self.object_id(&name.text())),
            ("SERVERPROPERTY", [name]) => Some(match name.text().to_lowercase().as_str() {
                "engineedition" => Value::Int(settings.engine_edition),
                "productversion" => Value::Text("15.0.2000.5".to_owned()),
                "ishadrenabled" => Value::Int(settings.always_on.into()),
                // An unknown property is NULL, as documented.
                _ => Value::Null,
            }),
            ("DATABASEPROPERTYEX", [database, property]) => Some(self.database_property(&database.text(), property)),
            // Without brackets, the dot separates two parts of a name, and a database's has only one.
            ("HAS_PERMS_BY_NAME", [Value::Text(name), class, ..])
                if class.text() == "DATABASE" && name.contains('.') && !name.starts_with('[') =>
            {
                Some(Value::Null)
            }
            ("HAS_PERMS_BY_NAME", [object, _, permission, ..]) => Some(self.has_permission(object, &permission.text())),
            _ => None,
        }
    }

    /// Returns the name and id of each database, system databases first.
    pub(super) fn databases(&self) -> Vec<(String, i64)> {
        let system = ["master", "tempdb", "model", "msdb"];
        let configured = self.server.settings().databases;
        let configured = configured.into_iter().filter(|name| !system.contains(&name.as_str()));
        let all = system.into_iter().map(str::to_owned).chain(configured);
        all.zip(1..).collect()
    }

    pub(super) fn database_id(&self, name: &str) -> Value {
        let found = self.databases().into_iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        found.map_or(Value::Null, |(_, id)| Value::Int(id))
    }

    fn database_property(&self, database: &str, property: &Value) -> Value {
        if self.database_id(database) == Value::Null {
            return Value::Null;
        }
        let read_only = self.server.settings().read_only;
        match property.text().to_lowercase().as_str() {
            "updateability" => Value::Text(if read_only { "READ_ONLY" } else { "READ_WRITE" }.to_owned()),
            _ => Value::Null,
        }
    }

    fn object_id(&self, name: &str) -> Value {
        let name = name.replace(['[', ']'], "");
        let sequence = self.server.sequences().get(&self.state.database, &name).map(|sequence| sequence.object_id);
        sequence.or_else(|| self.table_id(&name)).map_or(Value::Null, Value::Int)
    }

    fn table_id(&self, name: &str) -> Option<i64> {
        let key = object_key(&self.state.database, &name.replace(['[', ']'], ""));
        self.server.tables().get(&key).map(|table| table.object_id)
    }

    /// Returns 1 if the permission is granted, 0 if it is denied, and NULL if it is unknown.
    fn has_permission(&self, object: &Value, permission: &str) -> Value {
        let permissions = self.server.settings().permissions;
        let is_granted = match permission.to_uppercase().as_str() {
            "EXECUTE" if object.text().to_lowercase().contains("applock") => permissions.execute,
            "VIEW SERVER STATE" | "VIEW SERVER PERFORMANCE STATE" => permissions.view_server_state,
            // Azure SQL Database (edition 5) uses `KILL DATABASE CONNECTION` instead of `ALTER ANY CONNECTION`.
            "ALTER ANY CONNECTION" if self.server.settings().engine_edition != 5 => permissions.kill,
            "KILL DATABASE CONNECTION" if self.server.settings().engine_edition == 5 => permissions.kill,
            // In other editions, it comes with `CONTROL` on the database, but doesn't allow `KILL`.
            "KILL DATABASE CONNECTION" => true,
            "CREATE SEQUENCE" => permissions.create_sequence,
            "CREATE TABLE" | "ALTER" => permissions.create_table,
            "SELECT" | "INSERT" => permissions.use_table,
            "UPDATE" if self.table_id(&object.text()).is_some() => permissions.use_table,
            "UPDATE" => permissions.use_sequence,
            _ => return Value::Null,
        };
        Value::Int(is_granted.into())
    }
}
