//! Deletes a prefix of any size.

use futures_util::future::join_all;
use hearth_client::client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::list::ListOptions;
use hearth_client::txn::{Op, Range, Txn, TxnOpResult};
use hearthdb_model::limits::BULK_PAGE_ROWS_MAX;

use super::bulk_write::{BUSY_PAGE_KEYS, PAGES_IN_FLIGHT_MAX, send};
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
        // A page can overtake the one before it.
        if self.keys == 0 || keys > 0 && revision < self.first_revision {
            self.first_revision = revision;
        }
        self.keys += keys;
        self.last_revision = revision;
    }
}

/// Deletes the keys with `prefix`, and shows the progress. None is left at the last revision.
pub(crate) async fn delete_in_pages(
    client: &Client,
    prefix: &str,
    output: &mut Output<'_>,
) -> Result<Deletion, Failure> {
    let first =
        ListOptions { prefix: prefix.to_owned(), page_keys_max: Some(1), ..ListOptions::default() };
    let start = client.kv_list(&ListOptions { count: true, ..first.clone() }).await?;
    let progress = Progress::new(start.count.unwrap_or_default(), "keys deleted");
    let mut deletion = Deletion::default();
    delete_all(client, &first, &mut deletion, progress, output).await.inspect_err(|_| {
        output.note(&format!(
            "the delete is incomplete, after at least {}. To continue it, repeat the command. \
             To undo this part too, give `hearth kv revert` --to {}",
            format_count(deletion.keys, "key"),
            start.revision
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
    let (mut page_keys, mut pages_at_once) = (BULK_PAGE_ROWS_MAX, 1_usize);
    loop {
        let (keys_before, listed_keys) = (deletion.keys, page_keys);
        let ends = list_page_ends(client, first, listed_keys).await?;
        let mut rest = &ends[..];
        // Another size of page needs a new list.
        while !rest.is_empty() && (page_keys == listed_keys || deletion.keys == keys_before) {
            let (group, later) = rest.split_at(pages_at_once.min(rest.len()));
            rest = later;
            let pages = to_txns(&first.prefix, group);
            for response in join_all(pages.iter().map(|page| send(client, page))).await {
                let response = response?;
                if let [TxnOpResult::DeleteRange { deleted, .. }] = response.results[..] {
                    deletion.add(deleted, response.revision);
                }
                (page_keys, pages_at_once) = match response.is_cluster_busy {
                    true => (BUSY_PAGE_KEYS, 1),
                    false => (BULK_PAGE_ROWS_MAX, PAGES_IN_FLIGHT_MAX),
                };
            }
            progress.set(deletion.keys, output);
        }
        // At most one page and one key are left.
        if deletion.keys == keys_before {
            break;
        }
    }
    let response = client.kv_delete_prefix(&first.prefix, Some(&IdempotencyKey::random())).await;
    let response = response.map_err(without_idempotency_key)?;
    deletion.add(response.deleted, response.revision);
    Ok(())
}

/// Returns the deletes of the pages with these `ends`. The first includes all keys before its page.
fn to_txns(prefix: &str, ends: &[String]) -> Vec<Txn> {
    let starts = std::iter::once(None).chain(ends.iter().map(Some));
    let pages = starts.zip(ends).map(|(start, end)| {
        let (start, end) = (start.cloned(), Some(end.clone()));
        let range = Range { prefix: Some(prefix.to_owned()), start, end };
        Txn::unconditional([Op::DeleteRange(range)])
    });
    pages.collect()
}

/// Returns the key that follows each of the first full pages, as a cursor, because a key need not be UTF-8.
async fn list_page_ends(
    client: &Client,
    first: &ListOptions,
    page_keys: usize,
) -> Result<Vec<String>, Failure> {
    let mut ends = Vec::new();
    while ends.len() < LISTED_PAGES_MAX {
        let after = ends.last().cloned();
        let offset = page_keys as u64 - u64::from(after.is_some());
        let list = ListOptions { after, offset, ..first.clone() };
        let Some(end) = client.kv_list_in_background(&list).await?.next else { break };
        ends.push(end);
    }
    Ok(ends)
}
