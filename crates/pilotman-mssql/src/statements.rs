//! The T-SQL statements that the backend sends.
//!
//! A *resource* is the server's name for a lock. A semaphore has a numbered resource for each permit, and one more, the
//! *gate*, at which waiters queue.
//!
//! The lock modes and owners are in Microsoft's [page on `sp_getapplock`].
//!
//! [page on `sp_getapplock`]: https://github.com/MicrosoftDocs/sql-docs/blob/live/docs/relational-databases/system-stored-procedures/sp-getapplock-transact-sql.md

/// Acquires an application lock.
pub(crate) const GET: &str = "sys.sp_getapplock";
/// Releases an application lock.
pub(crate) const RELEASE: &str = "sys.sp_releaseapplock";

/// Checks that the server answers.
pub(crate) const PING: &str = "SELECT 1";

/// Returns the session's identity. Also turns off row count messages.
pub(crate) const IDENTITY: &str = "SET NOCOUNT ON; SELECT CAST(@@SPID AS int), DB_NAME(), CAST(DATABASEPROPERTYEX(DB_NAME(), \
     'Updateability') AS nvarchar(30)), CAST(SERVERPROPERTY('EngineEdition') AS int), \
     CAST(SERVERPROPERTY('ProductVersion') AS nvarchar(30)), CAST(SERVERPROPERTY('IsHadrEnabled') AS int), \
     SCHEMA_NAME()";

/// Returns 1 if two names mean the same existing object.
pub(crate) const IS_SAME_OBJECT: &str = "SELECT CASE WHEN OBJECT_ID(@P1) = OBJECT_ID(@P2) THEN 1 ELSE 0 END";

/// Returns the mode in which this session holds a resource.
pub(crate) const MODE: &str = "SELECT APPLOCK_MODE('public', @P1, 'Session')";

/// Returns whether the server would grant a resource in a mode.
pub(crate) const TEST: &str = "SELECT APPLOCK_TEST('public', @P1, @P2, 'Session')";

/// Returns whether the connection is in a transaction, and the modes in which it holds a resource. Outside a
/// transaction, the mode for the lock owner `Transaction` can't be queried, so that column is left out.
pub(crate) const TRANSACTION_STATE: &str = "IF XACT_STATE() = 0 SELECT 0, APPLOCK_MODE('public', @P1, 'Session') ELSE SELECT \
     CAST(XACT_STATE() AS int), APPLOCK_MODE('public', @P1, 'Session'), APPLOCK_MODE('public', @P1, 'Transaction')";

/// The result of [`any_permit`] if no permit is free.
pub(crate) const NO_PERMIT: i64 = -1;
/// The result of [`any_permit`] if a permit is free, but the semaphore already has as many holders as the caller
/// allows.
pub(crate) const TOO_MANY_HOLDERS: i64 = -2;
/// Other clients might use the semaphore with more permits than the caller does, so statements also search for held
/// permits with higher numbers. That search ends after this many free permits in a row.
const LOOKAHEAD: u32 = 32;

/// Sets `@n` to the resource of permit number `@i`.
const SET_PERMIT_NAME: &str = "SET @n = @P1 + CAST(@i AS nvarchar(20));";
/// The mode in which this session holds the resource `@n`.
const OWN_MODE: &str = "APPLOCK_MODE('public', @n, 'Session')";

/// Returns a SQL condition that is true if any session holds the permit `@n`. `APPLOCK_TEST` ignores the session's own
/// holds, so the condition also calls `APPLOCK_MODE`. Neither function needs a permission.
fn is_permit_held() -> String {
    format!("{OWN_MODE} <> 'NoLock' OR APPLOCK_TEST('public', @n, 'Shared', 'Session') = 0")
}

/// Counts the held permits whose resources have the prefix `@P1`.
pub(crate) fn count_permits() -> String {
    format!(
        "DECLARE @i bigint = 0, @n nvarchar(255), @held bigint = 0, @last bigint = -1; \
         WHILE @i <= @last + {LOOKAHEAD} BEGIN {SET_PERMIT_NAME} IF {} BEGIN SET @held = @held + 1; SET @last = @i; \
         END; SET @i = @i + 1; END; SELECT @held",
        is_permit_held()
    )
}

/// Acquires the lowest free permit, and releases it again if the semaphore then has too many holders. Returns the
/// permit's number, [`NO_PERMIT`] or [`TOO_MANY_HOLDERS`].
///
/// Parameters: the permits' resource prefix, the number of permits, the permit that a wait has just acquired (or
/// [`NO_PERMIT`]), and the gate. `has_gate` says whether the session already holds the gate. If it doesn't, the
/// statement holds the gate in shared mode while it runs.
pub(crate) fn any_permit(has_gate: bool) -> String {
    let get = |resource: &str, mode: &str| {
        format!(
            "EXEC @r = {GET} @Resource = {resource}, @LockMode = '{mode}', @LockOwner = 'Session', @LockTimeout = 0;"
        )
    };
    let release = |resource: &str| format!("EXEC {RELEASE} @Resource = {resource}, @LockOwner = 'Session';");
    let name = SET_PERMIT_NAME;
    let own_mode = OWN_MODE;
    let is_held = is_permit_held();
    // Count the holders after acquiring, so that concurrent callers see each other. If no permit above the caller's
    // limit is held, there can't be too many holders, so the lower permits aren't counted.
    let mut body = format!(
        "WHILE @i < @P2 AND @p < 0 BEGIN {name} IF {own_mode} = 'NoLock' BEGIN {} IF @r >= 0 SET @p = @i; END; \
         SET @i = @i + 1; END; \
         SET @i = @P2; SET @last = @P2 - 1; \
         WHILE @p >= 0 AND @i <= @last + {LOOKAHEAD} BEGIN {name} IF {is_held} BEGIN SET @held = @held + 1; \
         SET @last = @i; END; SET @i = @i + 1; END; \
         SET @i = 0; \
         WHILE @held > 0 AND @i < @P2 BEGIN {name} IF {is_held} SET @held = @held + 1; SET @i = @i + 1; END; \
         IF @held > @P2 BEGIN SET @i = @p; {name} {} SET @p = {TOO_MANY_HOLDERS}; END;",
        get("@n", "Exclusive"),
        release("@n"),
    );
    if !has_gate {
        body = format!("{} IF @r >= 0 BEGIN {body} {} END;", get("@P4", "Shared"), release("@P4"));
    }
    format!(
        "DECLARE @r int, @i bigint = 0, @n nvarchar(255), @p bigint = @P3, @held bigint = 0, @last bigint; {body} SELECT @p"
    )
}

/// Returns the server's time in milliseconds since 1970.
pub(crate) const TIME: &str = "DECLARE @t datetime2 = SYSUTCDATETIME(); SELECT CAST(DATEDIFF(day, '19700101', @t) AS bigint) * \
     86400000 + DATEDIFF(millisecond, CAST(@t AS date), @t)";

/// Returns all application locks of the database.
pub(crate) const LOCKS: &str = "SELECT CAST(l.request_session_id AS int), l.request_mode, l.request_status, \
     l.resource_description, s.program_name, s.host_name, s.login_name, \
     CONVERT(nvarchar(30), s.login_time, 126) FROM sys.dm_tran_locks AS l LEFT JOIN \
     sys.dm_exec_sessions AS s ON s.session_id = l.request_session_id WHERE l.resource_type = 'APPLICATION' AND \
     l.resource_database_id = DB_ID()";

/// Returns the settings of a sequence.
pub(crate) const SEQUENCE: &str = "SELECT CAST(increment AS bigint), CAST(minimum_value AS bigint), CAST(is_cycling AS int), \
     CAST(current_value AS bigint), TRY_CAST(maximum_value AS bigint) FROM sys.sequences \
     WHERE object_id = OBJECT_ID(@P1)";

/// Returns the server's settings, and the permissions of the login.
pub(crate) const SETTINGS: &str = "SELECT CAST(HAS_PERMS_BY_NAME('sys.sp_getapplock', 'OBJECT', 'EXECUTE') AS int), \
     CAST(HAS_PERMS_BY_NAME('sys.sp_releaseapplock', 'OBJECT', 'EXECUTE') AS int), CAST(HAS_PERMS_BY_NAME(NULL, NULL, \
     'ALTER ANY CONNECTION') AS int), CAST(HAS_PERMS_BY_NAME(QUOTENAME(DB_NAME()), 'DATABASE', 'KILL DATABASE CONNECTION') AS int), \
     CAST(DATABASEPROPERTYEX(DB_NAME(), 'Updateability') AS nvarchar(30)), CAST(@@MAX_CONNECTIONS AS int), \
     SUSER_SNAME()";

/// Returns whether the login may create a sequence in the schema `@P1` (its default schema if that is NULL),
/// whether it may use the sequence `@P2`, and whether it may use all sequences of that schema.
pub(crate) const SEQUENCE_RIGHTS: &str = "SELECT CAST(HAS_PERMS_BY_NAME(QUOTENAME(ISNULL(@P1, SCHEMA_NAME())), 'SCHEMA', 'CREATE SEQUENCE') AS \
     int), CAST(HAS_PERMS_BY_NAME(@P2, 'OBJECT', 'UPDATE') AS int), \
     CAST(HAS_PERMS_BY_NAME(QUOTENAME(ISNULL(@P1, SCHEMA_NAME())), 'SCHEMA', 'UPDATE') AS int)";

/// Advances a sequence so that its next number exceeds a target. This needs only the `UPDATE` permission, and
/// never repeats a number. A lock lets only one session do this at a time: if two sessions each added the distance to
/// the target, the sequence would overshoot and run ahead of the server's clock.
///
/// Parameters: the resource of that lock, the sequence's quoted name, the target, and the increment.
pub(crate) fn raise(sequence: &str) -> String {
    format!(
        "DECLARE @r int, @n bigint, @first sql_variant; \
         EXEC @r = {GET} @Resource = @P1, @LockMode = 'Exclusive', @LockOwner = 'Session', @LockTimeout = 250; \
         IF @r >= 0 BEGIN SET @n = NEXT VALUE FOR {sequence}; SET @n = (@P3 - @n) / @P4; \
         IF @n > 0 EXEC sys.sp_sequence_get_range @sequence_name = @P2, @range_size = @n, \
         @range_first_value = @first OUTPUT; EXEC {RELEASE} @Resource = @P1, @LockOwner = 'Session'; END"
    )
}

/// Returns the next number of a sequence, given by its quoted name.
pub(crate) fn next(sequence: &str) -> String {
    format!("SELECT CAST(NEXT VALUE FOR {sequence} AS bigint)")
}

/// Releases `count` application locks. Returns a string with one character for each: 1 if it was held, 0 if it wasn't,
/// x if that is unknown.
pub(crate) fn release_all(count: usize) -> String {
    let mut sql = "DECLARE @r int, @a nvarchar(100) = N''; ".to_owned();
    for number in 1..=count {
        sql += &format!(
            "IF APPLOCK_MODE('public', @P{number}, 'Session') = 'NoLock' SET @a = @a + N'0' ELSE BEGIN EXEC @r = \
             sys.sp_releaseapplock @Resource = @P{number}, @LockOwner = 'Session'; SET @a = @a + CASE WHEN @r = 0 THEN N'1' \
             ELSE N'x' END; END; "
        );
    }
    sql + "SELECT @a"
}

/// Creates a sequence, given by its quoted name.
pub(crate) fn create_sequence(sequence: &str, first: i64) -> String {
    format!("CREATE SEQUENCE {sequence} AS bigint START WITH {first} INCREMENT BY 1 MINVALUE 1 NO CYCLE")
}

/// Ends another session, and returns a row if it did. The server reuses session ids, so the statement ends the session
/// only if that session still holds the lock and has the given login time.
///
/// Parameters: the hash at the end of the lock's `resource_description`, and the login time. `KILL` itself accepts no
/// parameters.
pub(crate) fn kill(session: i32) -> String {
    format!(
        "IF EXISTS ({LOCKS} AND l.request_session_id = {session} AND l.request_status <> 'WAIT' \
         AND RIGHT(RTRIM(l.resource_description), LEN(@P1)) = @P1 \
         AND ISNULL(CONVERT(nvarchar(30), s.login_time, 126), N'') = @P2) BEGIN KILL {session}; SELECT 1; END"
    )
}

#[cfg(test)]
mod tests {
    use pilotman_testkit_mssql::StandIn;

    use super::*;
    use crate::driver::Value;
    use crate::testing::{acquire, connection};
    use crate::wire;

    #[tokio::test]
    async fn several_locks_are_released_at_once() {
        let server = StandIn::start().unwrap();
        let mut client = connection(&server).await;
        for resource in ["a", "c", "d"] {
            acquire(&mut client, resource).await;
        }
        let names = ["a", "b", "c"].map(Value::from);
        let rows = wire::rows(&mut client, &release_all(3), &names).await.unwrap();
        assert_eq!(rows, [[Value::from("101")]]);
        let still_held: Vec<_> = server.locks().into_iter().map(|row| row.resource).collect();
        assert_eq!(still_held, ["d"]);
        assert_eq!(server.unknown_statements(), Vec::<String>::new());
    }
}
