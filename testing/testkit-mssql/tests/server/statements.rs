//! Tests the backend's statements with the real driver.

use crate::common::{batch, connect, error_number, query_int, query_text};
use pilotman_testkit_mssql::{Permissions, StandIn};

#[tokio::test]
async fn session_and_server_properties_are_reported() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    let query = "SELECT CAST(@@SPID AS int), DB_NAME(), CAST(DATABASEPROPERTYEX(DB_NAME(), 'Updateability') AS nvarchar(30)), CAST(SERVERPROPERTY('EngineEdition') AS int), CAST(SERVERPROPERTY('ProductVersion') AS nvarchar(30))";
    let row = driver.simple_query(query).await.unwrap().into_row().await.unwrap().unwrap();
    assert_eq!(row.get::<i32, _>(0), Some(server.sessions()[0].id));
    assert_eq!(row.get::<&str, _>(1), Some("locks"));
    assert_eq!(row.get::<&str, _>(2), Some("READ_WRITE"));
    assert_eq!(row.get::<i32, _>(3), Some(3));
    assert_eq!(row.get::<&str, _>(4), Some("15.0.2000.5"));
    assert_eq!(query_int(&mut driver, "SELECT 1").await, 1);
    assert_eq!(server.sessions()[0].program, "tests");
    assert!(server.unknown_statements().is_empty());
}

#[tokio::test]
async fn a_loop_takes_the_first_free_permit() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    let query = "DECLARE @r int, @i bigint = 0, @n nvarchar(255), @p bigint = -1; EXEC @r = sys.sp_getapplock @Resource = @P1, @LockMode = 'Shared', @LockOwner = 'Session', @LockTimeout = 0; IF @r >= 0 BEGIN WHILE @i < @P3 AND @p < 0 BEGIN SET @n = @P2 + CAST((@P4 + @i) % @P3 AS nvarchar(20)); IF APPLOCK_MODE('public', @n, 'Session') = 'NoLock' BEGIN EXEC @r = sys.sp_getapplock @Resource = @n, @LockMode = 'Exclusive', @LockOwner = 'Session', @LockTimeout = 0; IF @r >= 0 SET @p = (@P4 + @i) % @P3; END; SET @i = @i + 1; END; EXEC sys.sp_releaseapplock @Resource = @P1, @LockOwner = 'Session'; END; SELECT @p";
    let mut taken = Vec::new();
    for _ in 0..4 {
        let rows = driver.query(query, &[&"gate", &"permit", &3_i64, &1_i64]).await.unwrap();
        taken.push(rows.into_row().await.unwrap().unwrap().get::<i64, _>(0).unwrap());
    }
    assert_eq!(taken, [1, 2, 0, -1]);
    assert_eq!(server.locks().len(), 3);
    assert!(server.unknown_statements().is_empty(), "{:?}", server.unknown_statements());
}

#[tokio::test]
async fn sequences_are_created_once_and_increase() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    let next = "SELECT NEXT VALUE FOR [dbo].[tokens]";
    assert_eq!(error_number(batch(&mut driver, next).await), 208);
    server.permissions(Permissions { create_sequence: false, ..Permissions::default() });
    let create = "CREATE SEQUENCE [dbo].[tokens] AS bigint START WITH 1 INCREMENT BY 1 MINVALUE 1 NO CYCLE";
    assert_eq!(error_number(batch(&mut driver, create).await), 262);
    server.permissions(Permissions::default());
    batch(&mut driver, create).await.unwrap();
    assert_eq!(error_number(batch(&mut driver, create).await), 2714);
    for expected in 1..4 {
        let row = driver.simple_query(next).await.unwrap().into_row().await.unwrap().unwrap();
        assert_eq!(row.get::<i64, _>(0), Some(expected));
    }
    let settings = "SELECT CAST(increment AS bigint), CAST(minimum_value AS bigint), CAST(is_cycling AS int), CAST(current_value AS bigint) FROM sys.sequences WHERE object_id = OBJECT_ID(@P1)";
    let row = driver.query(settings, &[&"[dbo].[tokens]"]).await.unwrap().into_row().await.unwrap().unwrap();
    let values: Vec<i64> = [0, 1, 3].into_iter().map(|column| row.get::<i64, _>(column).unwrap()).collect();
    assert_eq!((values.as_slice(), row.get::<i32, _>(2)), ([1, 1, 3].as_slice(), Some(0)));
    let missing_row = driver.query(settings, &[&"[dbo].[other]"]).await.unwrap().into_row().await.unwrap();
    assert!(missing_row.is_none());
    server.read_only(true);
    assert_eq!(error_number(batch(&mut driver, next).await), 3906);
}

#[tokio::test]
async fn views_show_holders_and_waiters() {
    let server = StandIn::start().expect("a server");
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    let name = "x".repeat(40);
    assert_eq!(crate::common::lock(&mut one, &name, "Shared", 0).await, 0);
    let waiter_name = name.clone();
    let task =
        tokio::spawn(async move { crate::common::try_get(&mut two, &waiter_name, "Exclusive", "Session", None).await });
    crate::common::until_waiting(&server, &name, 1).await;
    let query = "SELECT CAST(l.request_session_id AS int), l.request_mode, l.request_status, l.resource_description, s.program_name, s.host_name, s.login_name FROM sys.dm_tran_locks AS l LEFT JOIN sys.dm_exec_sessions AS s ON s.session_id = l.request_session_id WHERE l.resource_type = 'APPLICATION' AND l.resource_database_id = DB_ID()";
    let rows = one.simple_query(query).await.unwrap().into_first_result().await.unwrap();
    let own_id = server.sessions()[0].id;
    let actual: Vec<_> = rows
        .iter()
        .map(|row| (row.get::<i32, _>(0).unwrap(), row.get::<&str, _>(1).unwrap(), row.get::<&str, _>(2).unwrap()))
        .collect();
    assert_eq!(actual, [(own_id, "S", "GRANT"), (own_id + 1, "X", "WAIT")]);
    let description = rows[0].get::<&str, _>(3).unwrap();
    assert!(description.starts_with(&format!("0:[{}]:(", &name[..32])), "{description}");
    assert_eq!(rows[0].get::<&str, _>(4), Some("tests"));
    assert_eq!(rows[0].get::<&str, _>(6), Some("pilotman"));
    server.permissions(Permissions { view_server_state: false, ..Permissions::default() });
    assert_eq!(error_number(batch(&mut one, query).await), 300);
    assert_eq!(
        query_int(
            &mut one,
            "IF EXISTS (SELECT 1 FROM sys.dm_exec_sessions WHERE session_id <> @@SPID) SELECT 1 ELSE SELECT 0"
        )
        .await,
        0
    );
    task.abort();
}

/// Runs the kind of query with which `pilotman doctor` checks permissions and server properties.
#[tokio::test]
async fn doctor_queries_reflect_the_settings() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    let query = "SELECT CAST(HAS_PERMS_BY_NAME('sys.sp_getapplock', 'OBJECT', 'EXECUTE') AS int), CAST(HAS_PERMS_BY_NAME('sys.sp_releaseapplock', 'OBJECT', 'EXECUTE') AS int), CAST(HAS_PERMS_BY_NAME(NULL, NULL, 'VIEW SERVER STATE') AS int), CAST(HAS_PERMS_BY_NAME(NULL, NULL, 'ALTER ANY CONNECTION') AS int), CAST(HAS_PERMS_BY_NAME('dbo', 'SCHEMA', 'CREATE SEQUENCE') AS int), CAST(SERVERPROPERTY('IsHadrEnabled') AS int), CAST(DATABASEPROPERTYEX(DB_NAME(), 'Updateability') AS nvarchar(30)), CAST(@@MAX_CONNECTIONS AS int), SUSER_SNAME()";
    let no_permissions = Permissions {
        execute: false,
        kill: false,
        view_server_state: false,
        create_sequence: false,
        use_sequence: false,
        create_table: false,
        use_table: false,
    };
    for (permissions, expected) in [(Permissions::default(), 1), (no_permissions, 0)] {
        server.permissions(permissions);
        server.read_only(expected == 0);
        let row = driver.simple_query(query).await.unwrap().into_row().await.unwrap().unwrap();
        for column in 0..5 {
            assert_eq!(row.get::<i32, _>(column), Some(expected), "{column}");
        }
        assert_eq!(row.get::<i32, _>(5), Some(0));
        assert_eq!(row.get::<&str, _>(6), Some(if expected == 1 { "READ_WRITE" } else { "READ_ONLY" }));
        assert_eq!(row.get::<i32, _>(7), Some(32_767));
        assert_eq!(row.get::<&str, _>(8), Some("pilotman"));
    }
    assert!(server.unknown_statements().is_empty());
}

#[tokio::test]
async fn transaction_state_is_reported() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    let query = "SELECT CAST(XACT_STATE() AS int), APPLOCK_MODE('public', @P1, 'Session'), CASE WHEN XACT_STATE() <> 0 THEN APPLOCK_MODE('public', @P1, 'Transaction') END";
    let row = driver.query(query, &[&"x"]).await.unwrap().into_row().await.unwrap().unwrap();
    assert_eq!((row.get::<i32, _>(0), row.get::<&str, _>(1), row.get::<&str, _>(2)), (Some(0), Some("NoLock"), None));
    driver.begin_transaction().await.unwrap();
    let row = driver.query(query, &[&"x"]).await.unwrap().into_row().await.unwrap().unwrap();
    let actual = (row.get::<i32, _>(0), row.get::<&str, _>(1), row.get::<&str, _>(2));
    assert_eq!(actual, (Some(1), Some("NoLock"), Some("NoLock")));
}

#[tokio::test]
async fn unknown_statement_is_an_error_and_is_recorded() {
    let server = StandIn::start().expect("a server");
    let mut driver = connect(&server).await;
    assert_eq!(error_number(batch(&mut driver, "MERGE INTO t USING s ON 1 = 1").await), 102);
    assert_eq!(server.unknown_statements(), ["MERGE INTO t USING s ON 1 = 1"]);
    assert_eq!(error_number(batch(&mut driver, "SELECT no_such_thing(1)").await), 195);
    assert_eq!(error_number(batch(&mut driver, "EXEC sp_no_such_thing").await), 2812);
    assert_eq!(error_number(batch(&mut driver, "SELECT 1 FROM sys.no_such_thing").await), 208);
    assert_eq!(error_number(batch(&mut driver, "SELECT @no").await), 137);
    // The undeclared variable does not count as an unknown statement.
    assert_eq!(server.unknown_statements().len(), 4);
    // The connection is still usable.
    assert_eq!(query_text(&mut driver, "SELECT N'it''s' + 'x'").await, "it'sx");
}
