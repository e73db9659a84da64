//! Tests the Oracle backend's SQL for storing a fence in the protected row. The Oracle stand-in can't run it, so the
//! tests run this standard SQL on PostgreSQL.

use pilotman::{Error, ErrorKind, Fence, Result};
use pilotman_oracle::fence::{ROW_IS_NOT_NEWER, SET_ROW};

use crate::resource::{Postgres, Resource, block_on};

struct Row(Postgres);

impl Resource for Row {
    async fn create() -> Self {
        let fixture = Postgres::create().await;
        let sql =
            format!("alter table {} add fence_epoch int8 default 0, add fence_token int8 default 0", fixture.table);
        fixture.client.batch_execute(&sql).await.unwrap();
        Self(fixture)
    }

    async fn open(location: &str) -> Self {
        Self(Postgres::open(location).await)
    }

    fn location(&self) -> String {
        self.0.location()
    }

    async fn write(&mut self, fence: Option<&Fence>, value: &str) -> Result<()> {
        let Some(fence) = fence else { return self.0.write(None, value).await };
        let sql = format!("update {} set value = $1, {SET_ROW} where {ROW_IS_NOT_NEWER}", self.0.table);
        let sql = sql.replace(":epoch", &fence.epoch().to_string()).replace(":token", &fence.token().to_string());
        match self.0.client.execute(&sql, &[&value]).await.unwrap() {
            0 => Err(Error::new(ErrorKind::Stale, "a newer holder has written")),
            _ => Ok(()),
        }
    }

    async fn read(&mut self) -> String {
        self.0.read().await
    }
}

#[test]
fn late_write_of_stopped_holder_is_refused() {
    crate::stopped_holder::after_session_kill::<Row>("oracle_row::late_write_of_stopped_holder_is_refused");
}

#[test]
fn fences_are_ordered_by_epoch_then_token() {
    block_on(async {
        let mut row = Row::create().await;
        for (epoch, token, is_accepted) in [(0, 7, true), (0, 7, true), (0, 6, false), (1, 1, true), (0, 9, false)] {
            let fence = Fence::new("invoice:42", "oracle/mutex", token).unwrap().with_epoch(epoch);
            assert_eq!(row.write(Some(&fence), "paid").await.is_ok(), is_accepted, "{fence}");
        }
    });
}
