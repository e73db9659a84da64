//! Answers the engine's questions about neighbours.

use pilotman_core::backend::{BoxFuture, Finding, Neighbour, Neighbours, Severity};
use pilotman_core::{Result, Target, Waiver};
use pilotman_session::VisitKind;
use pilotman_session::record_table::{RecordTable, Selection};

use super::MySqlBackend;
use crate::failure;
use crate::names::LockName;
use crate::neighbours::marks::Marks;
use crate::session::MySqlSession;
use crate::statements::{is_on, literal};

fn neighbour(id: u64) -> Neighbour {
    Neighbour::OtherDatabase(format!("connection {id}"))
}

/// Returns the held locks among the jobs and elections of this database, with their names. Reads one page of records.
async fn held_with_records(session: &mut MySqlSession) -> Result<Vec<(String, LockName)>> {
    let rows = session.select(Selection::After("a"), true).await?;
    let own = rows.iter().filter_map(|row| {
        let name = row.name.strip_prefix(session.prefix())?.to_owned();
        Some((name, LockName::new(&row.name, session.mysql().names).ok()?))
    });
    let locks: Vec<_> = own.collect();
    if locks.is_empty() {
        return Ok(locks);
    }
    let is_held =
        |(_, lock): &(_, LockName)| format!("IS_USED_LOCK({})", literal(lock.on_server(session.is_mariadb())));
    let sql = format!("SELECT {}", locks.iter().map(is_held).collect::<Vec<_>>().join(","));
    let rows = session.rows(&sql).await.map_err(failure::statement_error)?;
    let held = locks.into_iter().enumerate().filter(|(index, _)| rows.first().is_some_and(|row| is_on(row, *index)));
    Ok(held.map(|(_, lock)| lock).collect())
}

impl MySqlBackend {
    async fn foreign_holder(&self, name: LockName) -> Result<Option<Neighbour>> {
        let Some(marks) = Marks::of(&self.connector.mysql) else { return Ok(None) };
        let id = self.sessions.query(VisitKind::Lookup, move |session, _| {
            Box::pin(async move { marks.foreign_holder(session, &name).await })
        });
        Ok(id.await?.map(neighbour))
    }

    /// Applications may share a server, so only a name that both use is a problem.
    async fn diagnose_databases(&self) -> Result<Vec<Finding>> {
        let is_waived = self.connector.environment.get()?.allows(Waiver::OtherDatabase);
        let Some(marks) = Marks::of(&self.connector.mysql).filter(|_| !is_waived) else { return Ok(Vec::new()) };
        let mut findings = Vec::new();
        for (name, lock) in self.sessions.visit(|session| Box::pin(held_with_records(session))).await? {
            findings.extend(self.foreign_holder(lock).await?.map(|holder| holder.finding(Severity::Problem, &name)));
        }
        if findings.is_empty() {
            let id = self.sessions.visit(move |session| Box::pin(async move { marks.foreign_session(session).await }));
            findings.extend(id.await?.map(|id| {
                let what = format!("connection {id} works for another database, and shares this one's lock names");
                Finding::note("neighbours", what).advice(neighbour(id).advice())
            }));
        }
        Ok(findings)
    }
}

impl Neighbours for MySqlBackend {
    fn shares_names_with_other_databases(&self) -> bool {
        Marks::of(&self.connector.mysql).is_some()
    }

    fn holder_in_other_database<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Option<Neighbour>>> {
        Box::pin(async move { self.foreign_holder(self.name(target)?).await })
    }

    fn holder_on_table<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Option<Neighbour>>> {
        Box::pin(self.sessions.holder_on_table(target))
    }

    fn find_all(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(async {
            let mut findings = self.diagnose_databases().await?;
            findings.extend(self.sessions.diagnose_table().await?);
            Ok(findings)
        })
    }
}
