//! Tests tables, with other statements than the backend's.

use pilotman_testkit_mssql::StandIn;

use crate::common::{batch, connect, error_number, query_int, query_text};

const CREATE: &str = "CREATE TABLE app.pairs (k nvarchar(3) NOT NULL PRIMARY KEY, a int NOT NULL, b int)";

#[tokio::test]
async fn rows_are_inserted_updated_ordered_and_deleted() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    batch(&mut driver, CREATE).await.unwrap();
    for (change, count) in [
        ("INSERT INTO app.pairs (b, a, k) SELECT 2, 1, N'z'", 1),
        ("INSERT INTO [app].[pairs] (k, a) SELECT N'y', 5", 1),
        ("INSERT INTO app.pairs (k, a) SELECT N'x', 5 WHERE NOT EXISTS (SELECT 1 FROM app.pairs WHERE a = 5)", 0),
        ("UPDATE app.pairs SET a = b, b = a WHERE b > 0", 1),
        ("DELETE FROM app.pairs WHERE a > 5", 0),
    ] {
        assert_eq!(query_int(&mut driver, &format!("{change}; SELECT @@ROWCOUNT")).await, count, "{change}");
    }
    assert_eq!(query_int(&mut driver, "SELECT a * 10 + b FROM app.pairs WHERE k = N'z'").await, 21);
    assert_eq!(query_text(&mut driver, "SELECT TOP (1) k FROM app.pairs ORDER BY a").await, "z");
    assert_eq!(
        query_int(&mut driver, "DELETE FROM app.pairs WHERE a > 0; IF @@ROWCOUNT = 2 SELECT @@ROWCOUNT").await,
        0
    );
    assert_eq!(server.unknown_statements(), [""; 0]);
}

#[tokio::test]
async fn failed_statement_has_its_documented_number_and_changes_nothing() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    batch(&mut driver, &format!("{CREATE}; INSERT INTO app.pairs (k, a) SELECT N'k', 1")).await.unwrap();
    for (statement, number) in [
        (CREATE, 2714),
        ("INSERT INTO app.pairs (k, a) SELECT N'K', 2", 2627),
        ("INSERT INTO app.pairs (k, a) SELECT N'long', 2", 8152),
        ("UPDATE app.pairs SET a = b WHERE a = 1", 515),
        ("SELECT c FROM app.pairs WHERE a = 0", 207),
        ("DELETE FROM pairs WHERE a = 1", 208),
    ] {
        assert_eq!(error_number(batch(&mut driver, statement).await), number, "{statement}");
    }
    assert_eq!(query_int(&mut driver, "SELECT a FROM app.pairs").await, 1);
    assert_eq!(server.unknown_statements(), [""; 0]);
}
