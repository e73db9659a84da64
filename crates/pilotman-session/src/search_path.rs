//! The rule for a PostgreSQL table or sequence whose name has no schema.
//!
//! The server looks for such a name along the role's `search_path`, which by default starts with a schema of the role's
//! own name. So two roles can use two objects. All clients agree if each accepts only the one in `public`. A client
//! that sets its own `search_path` has chosen its schema, and is exempt.

use pilotman_core::backend::{Finding, printable};

/// Returns an expression for the schema in which the object with this quoted name is, or would be created. Its value is
/// null for `public`. Returns `None` if the name includes its schema.
pub fn other_schema_sql(name: &str) -> Option<String> {
    if name.contains('.') {
        return None;
    }
    let name = name.replace('\'', "''");
    Some(format!(
        "nullif(coalesce((select n.nspname from pg_catalog.pg_class c join pg_catalog.pg_namespace n \
         on n.oid=c.relnamespace where c.oid=pg_catalog.to_regclass('{name}')),pg_catalog.current_schema()),'public')"
    ))
}

/// Returns the problem of the quoted name in `option`, for which [`other_schema_sql`] has returned `schema`.
pub fn problem(option: &str, name: &str, schema: &str) -> Finding {
    let name = printable(name.trim_matches('"'), 100);
    let schema = printable(schema, 100);
    let what = format!(
        "{option}={name} has no schema, and leads this role to {schema}.{name}, so other roles may use another one"
    );
    Finding::problem("schema", what)
        .advice(format!("name the same schema on all clients, as in {option}={schema}.{name}"))
}
