//! Deletes a prefix of any size.

use hearth_client::client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::list::ListOptions;
use hearth_client::txn::{Op, Range, Txn, TxnOpResult};
use hearthdb_model::limits::BULK_PAGE_ROWS_MAX;

use super::bulk_write::{BUSY_PAGE_KEYS, send};
use super::failure::Failure;
use super::import::without_idempotency_key;
use super::output::Output;
use super::progress::Progress;
use super::text::format_count;

/// Number of pages whose ends are listed together. A list makes the node take a view of its state, and
/// the next delete then copies every tree node that it changes.
const LISTED_PAGES_MAX: usize = 32;

/// The pages that were deleted.
#[derive(Default)]
pub(crate) struct Deletion {
    pub(crate) keys: u64,
    /// The revisions of the first page and the last.
    pub(crate) first_revision: u64,
    pub(crate) last_revision: u64,
}

impl Deletion {
    fn add(&mut self, keys: u64, revision: u64) {
        if self.keys == 0 {
            self.first_revision = revision;
        }
        self.keys += keys;
        self.last_revision = revision;
    }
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
    let progress = Progress::new(total.unwrap_or_default(), "keys deleted");
    let mut deletion = Deletion::default();
    delete_all(client, &first, &mut deletion, progress, output).await.inspect_err(|_| {
        output.note(&format!(
            "the delete is incomplete, after at least {}. To continue it, repeat the command",
            format_count(deletion.keys, "key")
        ));
    })?;
    Ok(deletion)
}

/// `first` lists the first key of the prefix.
async fn delete_all(
    client: &Client,
    first: &ListOptions,
    deletion: &mut Deletion,
    mut progress: Progress,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let mut page_keys = BULK_PAGE_ROWS_MAX;
    loop {
        let keys_before = deletion.keys;
        for end in list_page_ends(client, first, page_keys).await? {
            let range = Range { prefix: Some(first.prefix.clone()), start: None, end: Some(end) };
            let response = send(client, &Txn::unconditional([Op::DeleteRange(range)])).await?;
            if let [TxnOpResult::DeleteRange { deleted, .. }] = response.results[..] {
                deletion.add(deleted, response.revision);
            }
            progress.set(deletion.keys, output);
            let next_keys =
                if response.is_cluster_busy { BUSY_PAGE_KEYS } else { BULK_PAGE_ROWS_MAX };
            if deletion.keys > keys_before
                && std::mem::replace(&mut page_keys, next_keys) != next_keys
            {
                break;
            }
        }
        // At most one page is left. Or the text of a key that is not UTF-8 precedes all keys, and
        // would be the end of the first page forever.
        if deletion.keys == keys_before {
            break;
        }
    }
    let response = client.kv_delete_prefix(&first.prefix, Some(&IdempotencyKey::random())).await;
    let response = response.map_err(without_idempotency_key)?;
    deletion.add(response.deleted, response.revision);
    Ok(())
}

/// Returns the key that follows each of the first full pages.
async fn list_page_ends(
    client: &Client,
    first: &ListOptions,
    page_keys: usize,
) -> Result<Vec<String>, Failure> {
    let mut ends = Vec::new();
    for pages in 1..=LISTED_PAGES_MAX {
        let list = ListOptions { offset: (pages * page_keys) as u64, ..first.clone() };
        let Some(end) = client.kv_list(&list).await?.items.pop() else { break };
        ends.push(end.key);
    }
    Ok(ends)
}
