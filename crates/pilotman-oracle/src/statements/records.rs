//! The statements for the table with the records of elections and jobs. The name of the table must be quoted.

use pilotman_session::record_table::Selection;

use crate::driver::Call;

const NOW: &str = "SYS_EXTRACT_UTC(SYSTIMESTAMP)";
/// Ends a block and its transaction. A plain `COMMIT` in PL/SQL doesn't wait for the redo log.
const END: &str = "COMMIT WRITE WAIT; EXCEPTION WHEN OTHERS THEN ROLLBACK; RAISE; END;";

/// Returns the statement that creates the table. `name` has room for the character set `UTF8`, which takes six
/// bytes for some characters. `value` allows null, because that is how an empty text is stored.
pub(crate) fn table_ddl(table: &str) -> String {
    format!(
        "CREATE TABLE {table} (id VARCHAR2(80) PRIMARY KEY, name VARCHAR2(2000) NOT NULL, token NUMBER(20) NOT NULL, \
         revision NUMBER(10) NOT NULL, since TIMESTAMP(6) NOT NULL, value VARCHAR2(4000))"
    )
}

/// Returns `id`, `name`, `token`, `revision`, `since`, the current time and `value`. The times have the format of
/// [`time`](super::time).
pub(crate) fn select(table: &str, selection: Selection<'_>, page_rows: usize) -> Call {
    let (id, condition) = match selection {
        Selection::Id(id) => (id, "id = :id".to_owned()),
        Selection::After(id) => (id, format!("id > :id ORDER BY id FETCH FIRST {page_rows} ROWS ONLY")),
    };
    Call::new(format!(
        "SELECT id, name, token, revision, TO_CHAR(since, 'J SSSSS FF6'), TO_CHAR({NOW}, 'J SSSSS FF6'), value \
         FROM {table} WHERE {condition}"
    ))
    .text("id", id)
}

/// Returns a statement that locks the row with the id in `bind`, if there is one, or fails after `wait`. `UPDATE` and
/// `DELETE` would wait without a limit, and a call that outlasts the heartbeat loses the session's holds.
fn lock_row(table: &str, bind: &str, wait: &str) -> String {
    // Unlike `SELECT INTO`, a loop accepts a missing row.
    format!("FOR old_row IN (SELECT id FROM {table} WHERE id = :{bind} FOR UPDATE {wait}) LOOP NULL; END LOOP")
}

/// Writes a record unless its row has a later version, and returns the number of rows written.
///
/// The insert looks for a later version, and not just for the id. So if another session inserts an earlier version
/// after the update, the insert fails with ORA-00001 instead of reporting a later one, and the block can be run again.
pub(crate) fn upsert(table: &str, id: &str, name: &str, [token, revision]: [i64; 2], value: &str) -> Call {
    let lock = lock_row(table, "id", "NOWAIT");
    Call::new(format!(
        "BEGIN {lock}; UPDATE {table} SET since = CASE WHEN token = :token THEN since ELSE {NOW} END, token = :token, \
         revision = :revision, value = :value \
         WHERE id = :id AND (token < :token OR token = :token AND revision <= :revision); \
         IF SQL%ROWCOUNT = 0 THEN INSERT INTO {table} (id, name, token, revision, since, value) \
         SELECT :id, :name, :token, :revision, {NOW}, :value FROM DUAL WHERE NOT EXISTS (SELECT 1 FROM {table} \
         WHERE id = :id AND (token > :token OR token = :token AND revision > :revision)); END IF; \
         :written := SQL%ROWCOUNT; {END}"
    ))
    .text("id", id)
    .number("token", token)
    .number("revision", revision)
    .text("value", value)
    .text("name", name)
    .out_number("written")
}

/// Deletes the rows that still have these ids, tokens and revisions. Returns a row count for each.
pub(crate) fn delete(table: &str, versions: &[(&str, [i64; 2])]) -> Call {
    let mut text = "BEGIN ".to_owned();
    let mut call = Call::new("");
    for (nth, (id, [token, revision])) in (1..).zip(versions) {
        let lock = lock_row(table, &format!("id{nth}"), "WAIT 1");
        text += &format!(
            "{lock}; DELETE FROM {table} WHERE id = :id{nth} AND token = :token{nth} AND revision = :revision{nth}; \
             :deleted{nth} := SQL%ROWCOUNT; "
        );
        call = call.text(format!("id{nth}"), *id).number(format!("token{nth}"), *token);
        call = call.number(format!("revision{nth}"), *revision).out_number(format!("deleted{nth}"));
    }
    Call { text: format!("{text}{END}").into(), ..call }
}

#[cfg(test)]
mod tests {
    use sqlparser::dialect::OracleDialect;
    use sqlparser::parser::Parser;

    use super::*;

    /// Parses the SQL statements in a text, and returns their number. The parser knows neither PL/SQL nor `WAIT`.
    fn parse_sql(text: &str) -> usize {
        let starts = ["UPDATE ", "INSERT ", "DELETE ", "SELECT ", "CREATE "];
        let text = text.replace(" WAIT 1) LOOP NULL", "").replace(") LOOP NULL", "");
        let start = |part: &str| starts.iter().filter_map(|start| part.find(start)).min();
        let statements = text.split(';').filter_map(|part| Some(&part[start(part)?..]));
        let parse = |sql| Parser::parse_sql(&OracleDialect {}, sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
        statements.flat_map(parse).count()
    }

    #[test]
    fn independent_parser_accepts_the_statements() {
        let table = "\"APP\".\"PILOTMAN_RECORD\"";
        assert_eq!(parse_sql(&table_ddl(table)), 1);
        assert_eq!(parse_sql(&select(table, Selection::Id("a"), 100).text), 1);
        assert_eq!(parse_sql(&select(table, Selection::After("a"), 100).text), 1);
        assert_eq!(parse_sql(&upsert(table, "a", "b", [1, 2], "c").text), 3);
        assert_eq!(parse_sql(&delete(table, &[("a", [1, 2]), ("b", [3, 4])]).text), 4);
    }
}
