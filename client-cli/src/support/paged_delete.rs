//! Deletes a prefix of any size.

use std::time::{Duration, Instant};

use hearth_client::client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::list::ListOptions;
use hearth_client::txn::{Op, Range, Txn, TxnOpResult};

use super::failure::Failure;
use super::import::{progress_bar, without_idempotency_key};
use super::output::Output;
use super::text::format_count;

/// The number of keys in a page, which other writes wait for.
const PAGE_KEYS: u64 = 1000;
/// Interval at which the progress is shown without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The pages that were deleted.
#[derive(Default)]
pub(crate) struct Deletion {
    pub(crate) keys: u64,
    /// The revisions of the first page and the last.
    pub(crate) first_revision: u64,
    pub(crate) last_revision: u64,
}

/// Deletes the keys with `prefix` in their order, and shows the progress. None is left at the last revision.
pub(crate) async fn delete_in_pages(
    client: &Client,
    prefix: &str,
    output: &mut Output<'_>,
) -> Result<Deletion, Failure> {
    let first =
        ListOptions { prefix: prefix.to_owned(), page_keys_max: Some(1), ..ListOptions::default() };
    let total = client.kv_list(&ListOptions { count: true, ..first.clone() }).await?.count;
    let total = total.unwrap_or_default();
    let bar = progress_bar(total, "keys");
    let page_end = ListOptions { offset: PAGE_KEYS, ..first };
    let mut reported = Instant::now();
    let mut deletion = Deletion::default();
    loop {
        let page = delete_page(client, &page_end).await.inspect_err(|_| {
            bar.finish_and_clear();
            let keys = format_count(deletion.keys, "key");
            output.note(&format!("the delete is incomplete, after at least {keys}. To continue it, repeat the command"));
        })?;
        if deletion.keys == 0 {
            deletion.first_revision = page.revision;
        }
        deletion.keys += page.keys;
        deletion.last_revision = page.revision;
        if page.is_last {
            bar.finish_and_clear();
            return Ok(deletion);
        }
        bar.set_position(deletion.keys);
        if bar.is_hidden() && reported.elapsed() >= LINE_INTERVAL {
            output.note(&format!("deleted {} of {total} keys", deletion.keys));
            reported = Instant::now();
        }
    }
}

struct DeletedPage {
    keys: u64,
    revision: u64,
    is_last: bool,
}

/// Deletes the keys before the one that `page_end` lists, or all if there is none.
async fn delete_page(client: &Client, page_end: &ListOptions) -> Result<DeletedPage, Failure> {
    let prefix = &page_end.prefix;
    if let Some(end) = client.kv_list(page_end).await?.items.pop() {
        let range = Range { prefix: Some(prefix.clone()), start: None, end: Some(end.key) };
        let txn = Txn::unconditional([Op::DeleteRange(range)]);
        let response = client.txn(&txn, Some(&IdempotencyKey::random())).await;
        let response = response.map_err(without_idempotency_key)?;
        // The text of a key that is not UTF-8 may precede all keys, and would then be the end forever.
        if let [TxnOpResult::DeleteRange { deleted: keys @ 1.., .. }] = response.results[..] {
            return Ok(DeletedPage { keys, revision: response.revision, is_last: false });
        }
    }
    let response = client.kv_delete_prefix(prefix, Some(&IdempotencyKey::random())).await;
    let response = response.map_err(without_idempotency_key)?;
    Ok(DeletedPage { keys: response.deleted, revision: response.revision, is_last: true })
}
