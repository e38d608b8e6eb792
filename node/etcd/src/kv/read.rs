//! Range reads from a view, within the node's memory budget.
//!
//! A range first selects its records, and then reads and encodes their values batch by batch. The list of
//! a large range is measured before it is built, and needs a [`ListReservation`].

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use hearthdb_etcd_api::Code;
use hearthdb_etcd_api::proto::{
    KeyValue, RangeRequest, RangeResponse, RangeStreamResponse, SortOrder, SortTarget,
};
use hearthdb_raft::RaftStore;
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::caller::ResultSize;
use hearthdb_server::request::list_memory::ListReservation;
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::runtime::yield_to_consensus;
use hearthdb_state::command::query::RangeQuery;
use hearthdb_state::mvcc::query::QueryLimits;
use hearthdb_state::state::contents::View;
use hearthdb_state::state::record::PinnedRecord;
use prost::{Message, length_delimiter_len};

use crate::call::Call;
use crate::convert::key_value;
use crate::error::Error;

/// Maximum size of the keys and values in one response, as in etcd.
const RESPONSE_BYTES_MAX: usize = 2 << 30;
/// The same for a sort by value, which needs all values in memory.
const SORTED_BYTES_MAX: usize = 128 << 20;
/// Size of the pairs at which a batch ends. A larger response is read and encoded batch by batch.
const BATCH_BYTES: usize = 256 * 1024;
/// Maximum memory of a list that is built without a [`ListReservation`].
pub(crate) const UNRESERVED_BYTES_MAX: usize = 256 * 1024;
/// Number of keys that a `RangeStream` selects at a time.
const PAGE_KEYS_MAX: usize = 8192;
/// Number of keys that are measured without yielding.
const STEP_KEYS_MAX: usize = 4096;
/// Memory per byte of a response: the message, and its encoding as protobuf or base64.
pub(super) const RESPONSE_MEMORY_FACTOR: usize = 3;

/// The keys of a response, whose values are still to be read.
pub(crate) struct UnreadPairs {
    records: std::vec::IntoIter<PinnedRecord>,
    keys_only: bool,
    /// The sizes before any pair was read.
    total: PairSizes,
}

#[derive(Clone, Copy, Default)]
struct PairSizes {
    memory_bytes: usize,
    largest_bytes: usize,
    encoded_bytes: usize,
}

impl UnreadPairs {
    pub(crate) async fn new(records: Vec<PinnedRecord>, keys_only: bool) -> Self {
        let field = |bytes| if bytes == 0 { 0 } else { 1 + length_delimiter_len(bytes) + bytes };
        let mut total = PairSizes::default();
        for step in records.chunks(STEP_KEYS_MAX) {
            if records.len() > STEP_KEYS_MAX {
                yield_to_consensus().await;
            }
            for record in step {
                let memory_bytes = memory_bytes(record, keys_only);
                total.memory_bytes += memory_bytes;
                total.largest_bytes = total.largest_bytes.max(memory_bytes);
                let numbers = key_value(&[], record, Bytes::new()).encoded_len();
                let value_bytes = usize::from(!keys_only) * record.value_bytes();
                total.encoded_bytes +=
                    field(numbers + field(record.key().len()) + field(value_bytes));
            }
        }
        Self { records: records.into_iter(), keys_only, total }
    }

    /// Returns the memory of each pair once it is read.
    fn sizes(&self) -> impl Iterator<Item = usize> {
        self.records.as_slice().iter().map(|record| memory_bytes(record, self.keys_only))
    }

    /// Returns the size of the pairs as the field `kvs` in protobuf.
    pub(crate) fn encoded_bytes(&self) -> usize {
        self.total.encoded_bytes
    }

    /// Reads and removes the first pairs, until their size reaches `bytes_min`.
    pub(super) async fn read_batch(
        &mut self,
        store: &RaftStore,
        bytes_min: usize,
    ) -> Result<Vec<KeyValue>, Error> {
        let mut bytes = 0;
        let count = self.sizes().take_while(|size| {
            bytes += size;
            bytes - size < bytes_min
        });
        let count = count.count();
        let values = match self.keys_only {
            true => vec![Bytes::new(); count],
            false => store.read_values(&self.records.as_slice()[..count], count > 1).await?,
        };
        let pairs = values.into_iter().zip(&mut self.records);
        Ok(pairs.map(|(value, record)| key_value(record.key(), &record, value)).collect())
    }

    /// Returns the pairs in batches that are not empty. The stream takes the memory of `call`.
    pub(crate) fn read(
        self,
        call: &Call,
    ) -> impl Stream<Item = Result<Vec<KeyValue>, Error>> + use<> {
        let start = (self, Arc::clone(&call.node), call.take_reservation());
        stream::try_unfold(start, |(mut pairs, node, reservation)| async move {
            yield_to_consensus().await;
            let batch = pairs.read_batch(node.store().await?, BATCH_BYTES).await?;
            Ok((!batch.is_empty()).then_some((batch, (pairs, node, reservation))))
        })
    }
}

fn memory_bytes(record: &PinnedRecord, keys_only: bool) -> usize {
    size_of::<KeyValue>() + record.key().len() + usize::from(!keys_only) * record.value_bytes()
}

/// Runs `query`, the translation of `request`. The pairs of a large response are left unread.
pub(super) async fn range(
    call: &Call,
    request: &RangeRequest,
    query: &RangeQuery,
) -> Result<(RangeResponse, Option<UnreadPairs>), Error> {
    let Selected { head, mut pairs, is_one_batch, view } = select(call, request, query).await?;
    call.keep_view(view);
    call.pace(Cost::of_bytes(pairs.total.memory_bytes)).await?;
    let (kvs, unread) = match is_one_batch {
        true => (pairs.read_batch(call.store().await?, usize::MAX).await?, None),
        false => (Vec::new(), Some(pairs)),
    };
    let response = response(request, kvs, head.more, head.count.cast_unsigned());
    Ok((RangeResponse { header: head.header, ..response }, unread))
}

/// The result of a query, before its values are read.
struct Selected {
    /// The response without its pairs.
    head: RangeResponse,
    pairs: UnreadPairs,
    is_one_batch: bool,
    /// The view of a large list, by which the node notices when the list keeps too many replaced rows.
    view: Option<View>,
}

/// The reason why a list was not built.
enum Unbuilt {
    NeedsBytes(usize),
    Failed(Error),
}

impl From<Error> for Unbuilt {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<Problem> for Unbuilt {
    fn from(problem: Problem) -> Self {
        Self::Failed(problem.into())
    }
}

/// Selects the pairs of `query`, and reserves the memory for their list and for a batch.
async fn select(
    call: &Call,
    request: &RangeRequest,
    query: &RangeQuery,
) -> Result<Selected, Error> {
    let mut view = call.read_view(request.serializable, query.revision).await?;
    let (mut list, mut list_bytes) = (None::<ListReservation>, UNRESERVED_BYTES_MAX);
    loop {
        let revision = view.revision();
        let read = |view| select_within(call, request, query, view, list_bytes);
        let needed_bytes = match call.read_and_reserve(view, read).await {
            Ok((selected, reservation)) => {
                call.hold(reservation.with_list(list));
                return Ok(selected);
            }
            Err(Unbuilt::NeedsBytes(bytes)) => bytes,
            Err(Unbuilt::Failed(error)) => return Err(error),
        };
        let remedy = match request.sort_target == SortTarget::Key as i32 {
            true => "Set a limit, and read the range in pages",
            false => "Sort by key, set a limit, and read the range in pages",
        };
        let store = call.store().await?;
        let list = list.get_or_insert_with(|| store.open_list());
        list.check(needed_bytes, remedy)?;
        // The margin ends the loop even if the range keeps growing.
        list_bytes = (needed_bytes + needed_bytes / 8).min(list.bytes_max());
        Box::pin(call.resize_list(list, list_bytes)).await?;
        list.check_reserve(list_bytes)?;
        view = call.read_view(true, Some(revision)).await?;
    }
}

/// Selects the pairs of `query` from `view` or a later one, if their list takes at most `list_bytes`.
async fn select_within(
    call: &Call,
    request: &RangeRequest,
    query: &RangeQuery,
    mut view: View,
    list_bytes: usize,
) -> Result<(Selected, ResultSize), Unbuilt> {
    let mut _scan_permit = None;
    if !request.range_end.is_empty() || query.revision.is_some() {
        // A waiting call must not hold a view.
        let revision = view.revision();
        drop(view);
        _scan_permit = Some(call.admit(Work::Scan).await?);
        view = call.read_view(true, Some(revision)).await?;
    }
    let header = call.header(view.revision());
    let is_sorted_here = request.sort_target == SortTarget::Value as i32;
    let result_bytes = if is_sorted_here { SORTED_BYTES_MAX } else { RESPONSE_BYTES_MAX };
    let is_reserved = list_bytes > UNRESERVED_BYTES_MAX;
    let kept_view = is_reserved.then(|| view.clone());
    let limits = QueryLimits { result_bytes, memory_bytes: list_bytes };
    let page = call.store().await?.query(view, query.clone(), limits).await.map_err(Error::from)?;
    if page.memory_bytes > list_bytes {
        return Err(Unbuilt::NeedsBytes(page.memory_bytes));
    }
    if page.has_more && query.limit == usize::MAX {
        let message = format!(
            "the keys and values in the range exceed the response limit of {result_bytes} bytes. \
             Set a limit, and read the range in pages"
        );
        return Err(Error::new(Code::ResourceExhausted, message).into());
    }
    let pairs = UnreadPairs::new(page.records, query.keys_only).await;
    let (bytes, largest) = (pairs.total.memory_bytes, pairs.total.largest_bytes);
    let batch_bytes = if is_sorted_here { bytes } else { bytes.min(BATCH_BYTES + largest) };
    let response_bytes = batch_bytes * RESPONSE_MEMORY_FACTOR;
    // The one batch of a sort may be far larger than the buffers.
    if is_sorted_here && page.memory_bytes + response_bytes > list_bytes {
        return Err(Unbuilt::NeedsBytes(page.memory_bytes + response_bytes));
    }
    let size =
        ResultSize::unpaced(response_bytes + if is_reserved { 0 } else { page.memory_bytes });
    let (more, count) = (page.has_more, page.count.cast_signed());
    let head = RangeResponse { header, kvs: Vec::new(), more, count };
    let is_one_batch = batch_bytes == bytes;
    Ok((Selected { head, pairs, is_one_batch, view: kept_view.filter(|_| !is_one_batch) }, size))
}

/// Runs `query` in pages at one revision, and returns a chunk for each batch of pairs. It is not
/// paced, because a client that reads slowly would hold the turn of others.
pub(super) async fn range_stream(
    call: Arc<Call>,
    mut request: RangeRequest,
    mut query: RangeQuery,
) -> Result<BoxStream<'static, Result<RangeStreamResponse, Error>>, Error> {
    let (mut last, _) = range(&call, &request, &RangeQuery { limit: 0, ..query.clone() }).await?;
    drop(call.take_reservation());
    last.more = !request.count_only && last.count.cast_unsigned() > query.limit as u64;
    query.revision = query.revision.or(last.header.as_ref().map(|it| it.revision.cast_unsigned()));
    request.serializable = true;
    let pages =
        stream::try_unfold((call, request, query), |(call, request, mut rest)| async move {
            if rest.limit == 0 {
                return Ok::<_, Error>(None);
            }
            call.check()?;
            let page = RangeQuery { limit: rest.limit.min(PAGE_KEYS_MAX), ..rest.clone() };
            let Selected { head, pairs, .. } = select(&call, &request, &page).await?;
            let Some(last) = pairs.records.as_slice().last() else { return Ok(None) };
            rest.range = rest.range.after(last.key());
            rest.limit = if head.more { rest.limit - pairs.records.len() } else { 0 };
            Ok(Some((pairs.read(&call), (call, request, rest))))
        });
    let chunks =
        pages.try_flatten().map_ok(|kvs| RangeResponse { kvs, ..RangeResponse::default() });
    let chunks = chunks.chain(stream::iter([Ok(last)]));
    Ok(chunks.map_ok(|chunk| RangeStreamResponse { range_response: Some(chunk) }).boxed())
}

/// Returns the response, without a header, for the results of the query for `request`.
pub(super) fn response(
    request: &RangeRequest,
    mut kvs: Vec<KeyValue>,
    mut more: bool,
    count: u64,
) -> RangeResponse {
    // The store does not sort by value, so the query returned the whole range with its values.
    if request.sort_target == SortTarget::Value as i32 {
        match request.sort_order == SortOrder::Descend as i32 {
            true => kvs.sort_by(|a, b| b.value.cmp(&a.value)),
            false => kvs.sort_by(|a, b| a.value.cmp(&b.value)),
        }
        if let Ok(limit @ 1..) = usize::try_from(request.limit) {
            more = kvs.len() > limit;
            kvs.truncate(limit);
        }
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
    }
    RangeResponse {
        header: None,
        kvs,
        more: more && !request.count_only,
        count: count.cast_signed(),
    }
}
