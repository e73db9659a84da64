//! Lists the table in pages. It can have millions of rows, so each statement scans only a part of them.

use pilotman_core::backend::Page;
use pilotman_core::{Error, Result};
use pilotman_store::{Snapshot, TextFilter};

use super::key;
use super::requests::{Connections, Table};
use super::statements::PAGE_SIZE;
use super::store::parse;
use crate::client::Request;

pub(super) type RowPage = Page<(String, Snapshot<u128>)>;

impl<C: Connections> Table<C> {
    /// Runs the query for a page. If that is full, the next one follows its last row.
    pub(super) async fn page(&self, query: Request) -> Result<RowPage> {
        let (now, rows) = self.select(query).await?;
        // Another program's id may be unfit for a statement. The next page then starts with that row again.
        let last = rows.iter().rev().find_map(|row| key::check(&row[0]).ok()).map(str::to_owned).ok_or_else(|| {
            Error::misconfigured(format!("the table {} has many rows that are not locks", self.statements.table))
                .with_advice("remove them")
        });
        let locks = rows.iter().filter_map(|row| parse(row));
        let items = locks.map(|(id, object)| (id, Snapshot { object: Some(object), now })).collect();
        Ok(Page::new(items, (rows.len() == PAGE_SIZE).then_some(last).transpose()?))
    }

    /// Reads the rows after the id `after` that pass the filter, up to the end of one scan.
    pub(super) async fn filtered_page(&self, after: &str, filter: TextFilter) -> Result<RowPage> {
        let (_, rows) = self.select(self.statements.select_end_of_scan(after)).await?;
        let Ok(end) = rows.first().map(|row| key::check(&row[0])).transpose() else {
            // Another program's id can't end a scan. After an ordinary page, the next scan ends elsewhere.
            return self.page(self.statements.select_after(after)).await;
        };
        let Page { items, next, .. } = self.page(self.statements.select_filtered(after, end, filter)).await?;
        Ok(Page::new(items, next.or(end.map(str::to_owned))))
    }
}
