//! Tests tables and transactions through the real driver.

use std::thread;

use oracledb::Connection;
use pilotman_testkit_oracle::StandIn;
use pilotman_testkit_oracle::database::Value;

use crate::support::{code, connect, wait_until};

fn start() -> (StandIn, Connection) {
    let stand_in = StandIn::start().unwrap();
    let connection = connect(&stand_in);
    run(&connection, "CREATE TABLE t (k NUMBER(2) PRIMARY KEY, v VARCHAR2(4) NOT NULL, w VARCHAR2(4))").unwrap();
    (stand_in, connection)
}

/// Returns the error's code if the statement fails.
fn run(connection: &Connection, sql: &str) -> Result<(), usize> {
    connection.execute(sql, &[]).map(drop).map_err(|error| code(&error))
}

fn insert(values: &str) -> String {
    format!("INSERT INTO t (k, v, w) SELECT {values} FROM DUAL")
}

fn committed(stand_in: &StandIn) -> Vec<Vec<Value>> {
    stand_in.rows("PILOTMAN.T").unwrap()
}

#[test]
fn columns_count_bytes_and_treat_empty_text_as_null() {
    let (stand_in, connection) = start();
    for (values, error) in [("1, 'ééé', NULL", 12_899), ("1, '', 'a'", 1400), ("100, 'a', 'a'", 1438)] {
        assert_eq!(run(&connection, &insert(values)), Err(error), "{values}");
    }
    connection.execute(&format!("BEGIN {}; COMMIT; END;", insert("1, 'éé', :w")), &[&""]).unwrap();
    run(&connection, "BEGIN DELETE FROM t WHERE w = '' OR v > ''; COMMIT; END;").unwrap();
    assert_eq!(committed(&stand_in), [[Value::Number(1), Value::Text("éé".into()), Value::Null]]);
}

#[test]
fn only_a_commit_keeps_changes() {
    let (stand_in, connection) = start();
    run(&connection, &insert("1, 'a', NULL")).unwrap();
    connection.rollback().unwrap();
    run(&connection, &insert("2, 'a', NULL")).unwrap();
    let (third, second) = (insert("3, 'a', NULL"), insert("2, 'b', NULL"));
    assert_eq!(run(&connection, &format!("BEGIN {third}; {second}; END;")), Err(1));
    assert!(committed(&stand_in).is_empty());
    connection.commit().unwrap();
    assert_eq!(committed(&stand_in), [[Value::Number(2), Value::Text("a".into()), Value::Null]]);
}

#[test]
fn second_insert_of_a_key_waits_for_the_first_transaction() {
    for (commits, expected) in [(true, Err(1)), (false, Ok(()))] {
        let (stand_in, first) = start();
        run(&first, &insert("1, 'a', NULL")).unwrap();
        let second = connect(&stand_in);
        let second = thread::spawn(move || run(&second, &insert("1, 'b', NULL")));
        wait_until("the second insert waits", || stand_in.has_waited_for_row());
        if commits { first.commit() } else { first.rollback() }.unwrap();
        assert_eq!(second.join().unwrap(), expected);
    }
}

#[test]
fn update_that_waited_checks_its_condition_again() {
    let (stand_in, first) = start();
    run(&first, &format!("BEGIN {}; COMMIT; UPDATE t SET v = 'c'; END;", insert("1, 'a', NULL"))).unwrap();
    let second = connect(&stand_in);
    let second = thread::spawn(move || run(&second, "BEGIN UPDATE t SET v = 'b' WHERE v < 'b'; COMMIT; END;"));
    wait_until("the second update waits", || stand_in.has_waited_for_row());
    first.commit().unwrap();
    second.join().unwrap().unwrap();
    assert_eq!(committed(&stand_in)[0][1], Value::Text("c".into()));
}

#[test]
fn select_for_update_locks_its_rows_and_waits_for_a_limited_time() {
    let (stand_in, first) = start();
    let lock =
        |key| format!("BEGIN FOR r IN (SELECT k FROM t WHERE k = {key} FOR UPDATE WAIT 1) LOOP NULL; END LOOP; END;");
    run(&first, &format!("BEGIN {}; COMMIT; END;", insert("1, 'a', NULL"))).unwrap();
    run(&first, &lock(1)).unwrap();
    let second = connect(&stand_in);
    assert_eq!([run(&second, &lock(2)), run(&second, &lock(1))], [Ok(()), Err(30_006)]);
    run(&first, "ROLLBACK").unwrap();
    run(&second, &lock(1)).unwrap();
}

#[test]
fn handler_runs_only_after_a_failure_and_raises_it_again() {
    let (stand_in, connection) = start();
    let block = format!("BEGIN {}; EXCEPTION WHEN OTHERS THEN ROLLBACK; RAISE; END;", insert("1, 'a', NULL"));
    assert_eq!([run(&connection, &block), run(&connection, &block)], [Ok(()), Err(1)]);
    connection.commit().unwrap();
    assert!(committed(&stand_in).is_empty());
}

#[test]
fn ascii_database_replaces_other_characters() {
    let (stand_in, connection) = start();
    stand_in.configure(|catalog| catalog.character_set = "US7ASCII");
    connection.execute(&format!("BEGIN {}; COMMIT; END;", insert("1, :v, NULL")), &[&"aé"]).unwrap();
    assert_eq!(committed(&stand_in)[0][1], Value::Text("a?".into()));
}
