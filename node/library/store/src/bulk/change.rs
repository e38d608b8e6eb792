//! Divides a `for_each` or a `delete` into transactions: one for all rows if they fit, or else pages.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use hearthdb_model::index::IndexDefinition;
use hearthdb_model::limits::{TRANSACTION_BYTES_MAX, TRANSACTION_READS_MAX};

use crate::backend::{KeyRange, PageRequest, Progress, Projection};
use crate::bulk::job::{CHOICES, JobCall, Retry};
use crate::bulk::pages::{DELETE_STEP_ROWS, PageCursor, Pages, STEP_ROWS};
use crate::bulk::record::{CallProgress, Fingerprint, Position, hash};
use crate::packed_keys::PackedKeys;
use crate::transaction::positions::index_position;
use crate::transaction::run::RETRY_TIME_MAX;
use crate::{Code, Error, Outcome, Result, Store, Transaction};

const TOO_LARGE: &str = "It does not fit in one transaction, by its size, its time or its conflicts, \
    so an interruption could leave it half done. Run it in a job, which continues where it has \
    stopped: declare `.worker(QUEUE, 1, async |job: Job, payload| { job.store().list(…)\
    .once(\"name\").for_each(…).await.map(drop) })`, and call `tx.enqueue(QUEUE, &payload)` here. Or \
    make the closure skip the rows that it has changed";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    ForEach,
    Delete,
}

/// The rows of a call, without their types.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) store: Store,
    pub(super) request: PageRequest,
    pub(super) limit: usize,
    /// The length of the part of each key that precedes its name.
    pub(super) prefix_bytes: usize,
    /// The only keys to visit, in that order.
    pub(super) keys: Option<Vec<String>>,
    pub(super) retry: Retry,
}

impl Target {
    pub(super) fn among(self, mut keys: Vec<String>) -> Result<Self> {
        if self.is_counted() {
            return Err(Error::exclusive("`among` and `offset` or `limit`"));
        }
        let range = self.request.remaining_range();
        keys.retain(|key| range.index.is_some() || range.contains(key));
        keys.sort_unstable();
        keys.dedup();
        if self.request.is_reverse {
            keys.reverse();
        }
        Ok(Self { keys: Some(keys), ..self })
    }

    /// Returns whether the list depends on the number of rows, so that a change may shift it.
    fn is_counted(&self) -> bool {
        self.request.offset > 0 || self.limit != usize::MAX
    }

    /// Stored records have these hashes, so their inputs are frozen.
    fn fingerprint(&self, kind: Kind) -> Result<Fingerprint> {
        let KeyRange { index, prefix, start, end, .. } = self.request.remaining_range();
        let list = hash(&(kind == Kind::Delete, index, prefix))?;
        let limit = (self.limit != usize::MAX).then_some(self.limit);
        let options = (self.request.is_reverse, self.request.offset, limit);
        Ok(Fingerprint { list, call: hash(&(list, start, end, options, &self.keys))? })
    }

    /// Reads the keys of the list, or of the `window` that an earlier attempt has read. Also returns the window.
    /// An index has no history, and the change itself may compact that of a table, so the keys cannot be read
    /// page by page later.
    async fn read_keys(
        self,
        store: &Store,
        window: Option<[String; 2]>,
    ) -> Result<(PackedKeys, Option<[String; 2]>)> {
        let is_counted = self.is_counted();
        if let Some(keys) = self.keys {
            let mut packed = PackedKeys::new(None);
            keys.into_iter().for_each(|key| packed.push(key));
            return Ok((packed, None));
        }
        let mut request =
            PageRequest { projection: Projection::Keys, is_local: false, ..self.request };
        let mut limit = self.limit;
        if let Some([lowest, highest]) = window {
            request.range = request.range.starting_at(lowest).through(highest, false);
            request.offset = 0;
            limit = usize::MAX;
        }
        let scan = store.read_snapshot(async move |tx| tx.scan_keys(request, limit).await);
        let (keys, window) = scan.await?;
        Ok((keys, window.filter(|_| is_counted)))
    }
}

/// The reason why a transaction has not committed.
pub(super) enum PageError {
    /// The closure or one of its reads has failed.
    Rows(Error),
    /// The closure was not safe to repeat, but a new second began meanwhile. One that stores the time in whole
    /// seconds would otherwise fail now and then.
    ClockTick(Error),
    Transaction(Error),
}

impl From<Error> for PageError {
    fn from(error: Error) -> Self {
        Self::Transaction(error)
    }
}

/// The result of a transaction.
#[derive(Clone, Copy)]
pub(super) struct Visited {
    /// The number of its page's keys that it has passed.
    pub(super) keys: usize,
    /// The number of those whose rows were still in the list.
    pub(super) rows: u64,
    /// Whether its writes have passed a second run of the closure.
    pub(super) is_checked: bool,
}

/// The state that all transactions of a call share.
struct Scope {
    range: KeyRange,
    index: Option<IndexDefinition>,
    job: Option<JobCall>,
}

impl Scope {
    fn is_recorded(&self) -> bool {
        self.job.as_ref().is_some_and(JobCall::is_recorded)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// `pages` has all keys, for one transaction.
    Whole,
    /// The keys have yet to be put into the order of the pages.
    Dividing,
    Pages,
    Done,
}

/// The state of a `for_each` or a `delete`.
pub(super) struct BulkChange {
    pub(super) store: Store,
    scope: Arc<Scope>,
    prefix_bytes: usize,
    is_reverse: bool,
    limit: usize,
    phase: Phase,
    started: Instant,
    /// The keys that follow those in `pages`.
    keys: PackedKeys,
    pages: Pages,
    /// The last key that an earlier attempt of the job has committed.
    resumed_after: Option<String>,
    /// See [`Position`].
    last: String,
    window: Option<[String; 2]>,
    /// Including those of earlier attempts.
    rows_done: u64,
    /// Whether any transaction [was checked](Visited::is_checked).
    is_checked: bool,
    /// Whether the current transaction is a repetition after a [`PageError::ClockTick`].
    follows_tick: bool,
}

impl BulkChange {
    pub(super) async fn begin(mut target: Target, kind: Kind) -> Result<Self> {
        // A call within the closure of a transaction must not count as one of the job's.
        target.store.backend()?;
        let fingerprint = || target.fingerprint(kind);
        let (job, progress) =
            JobCall::begin(&target.store, &target.retry, target.is_counted(), fingerprint).await?;
        let store = job.as_ref().and_then(JobCall::store).unwrap_or(&target.store).current();
        if target.request.range.unicode.is_some() {
            let request = target.request.clone();
            target.request = store.read_snapshot(async move |tx| tx.resolve(request).await).await?;
        }
        let range = target.request.remaining_range();
        let step_rows = if kind == Kind::Delete { DELETE_STEP_ROWS } else { STEP_ROWS };
        let mut bulk = Self {
            store,
            scope: Arc::new(Scope { index: range.definition()?, range, job }),
            prefix_bytes: target.prefix_bytes,
            is_reverse: target.request.is_reverse,
            limit: target.limit,
            phase: Phase::Dividing,
            started: Instant::now(),
            keys: PackedKeys::new(None),
            pages: Pages::new(Vec::new(), step_rows),
            resumed_after: None,
            last: String::new(),
            window: None,
            rows_done: 0,
            is_checked: false,
            follows_tick: false,
        };
        match progress {
            CallProgress::New => {
                (bulk.keys, bulk.window) = target.read_keys(&bulk.store, None).await?;
                bulk.take_whole();
            }
            CallProgress::At(Position { rows, after, last, window }) => {
                let keys = target.read_keys(&bulk.store, window.clone()).await;
                bulk.keys = keys.map_err(|error| error.with_rows_done(rows))?.0;
                bulk.resumed_after = Some(after);
                bulk.last = last;
                bulk.window = window;
                bulk.rows_done = rows;
            }
            CallProgress::Done(rows) => {
                bulk.rows_done = rows;
                bulk.phase = Phase::Done;
            }
        }
        Ok(bulk)
    }

    /// Moves as many keys to `pages` as one transaction can read, and sees whether those are all.
    fn take_whole(&mut self) {
        let mut bytes = 0;
        while self.pages.keys.len() < TRANSACTION_READS_MAX
            && bytes <= TRANSACTION_BYTES_MAX
            && let Some(key) = self.keys.pop()
        {
            bytes += key.len();
            self.pages.keys.push(key);
        }
        if self.pages.keys.is_empty() && !self.scope.is_recorded() {
            self.phase = Phase::Done;
        } else if self.keys.is_empty() {
            self.phase = Phase::Whole;
        }
    }

    /// Puts the keys of a named call into their own order. Unlike a position in an index, a key cannot move
    /// from one side of the recorded position to the other.
    async fn sort_keys(&mut self) {
        std::mem::take(&mut self.pages.keys).into_iter().for_each(|key| self.keys.push(key));
        let is_reverse = self.is_reverse;
        let precedes = |first: &str, second: &str| match is_reverse {
            true => first > second,
            false => first < second,
        };
        let is_left = |key: &str| {
            let after = self.resumed_after.as_ref();
            after.is_none_or(|after| precedes(after, key) && !precedes(&self.last, key))
        };
        let limit = self.limit.saturating_sub(self.rows_done.try_into().unwrap_or(usize::MAX));
        self.keys.sort(is_reverse, is_left, limit).await;
        self.last = self.keys.last_pushed().to_owned();
    }

    /// Returns the next transaction. Pass its result to [`BulkChange::record`].
    pub(super) async fn next_page(&mut self) -> Result<Option<BulkPage>> {
        if self.phase == Phase::Dividing {
            if self.scope.is_recorded() {
                self.sort_keys().await;
            }
            self.phase = Phase::Pages;
        }
        let Pages { keys, rows, .. } = &mut self.pages;
        let missing = rows.saturating_sub(keys.len());
        keys.extend(std::iter::from_fn(|| self.keys.pop()).take(missing));
        self.keys.reserve().await.map_err(|error| error.with_rows_done(self.rows_done))?;
        let keys = match self.phase {
            Phase::Done => return Ok(None),
            Phase::Whole => &self.pages.keys[..],
            // Even without keys, a named call records its completion.
            Phase::Dividing | Phase::Pages => self.pages.current().unwrap_or_default(),
        };
        let is_last = self.keys.is_empty() && keys.len() == self.pages.keys.len();
        let position = || Position {
            rows: self.rows_done,
            after: String::new(),
            last: self.last.clone(),
            window: self.window.clone(),
        };
        let is_whole = self.phase == Phase::Whole;
        let time_left = self.scope.job.as_ref().filter(|_| is_whole).map(JobCall::time_left);
        Ok(Some(BulkPage {
            keys: keys.into(),
            prefix_bytes: self.prefix_bytes,
            scope: Arc::clone(&self.scope),
            is_whole,
            // The rest is for pages, without which a short timeout would never let the job progress.
            deadline: time_left.and_then(|time| Instant::now().checked_add(time / 2)),
            is_last,
            is_first_check: !self.is_checked,
            step_rows: self.pages.step_rows,
            position: self.scope.is_recorded().then(position),
        }))
    }

    /// Takes the result of the current transaction.
    pub(super) fn record(&mut self, result: Result<Visited, PageError>) -> Result<()> {
        let is_whole = self.phase == Phase::Whole;
        let follows_tick = std::mem::take(&mut self.follows_tick);
        let (error, may_fit_in_parts) = match result {
            Ok(Visited { keys, rows, is_checked }) => {
                self.rows_done += rows;
                self.is_checked |= is_checked;
                self.pages.advance(keys);
                if is_whole || (self.keys.is_empty() && self.pages.current().is_none()) {
                    self.phase = Phase::Done;
                }
                return Ok(());
            }
            Err(PageError::ClockTick(_)) if !follows_tick => {
                self.follows_tick = true;
                return Ok(());
            }
            // Fewer rows take less than a second.
            Err(PageError::ClockTick(error)) => (error, true),
            // The application's own errors, and a value that is too large, may have the codes of the limits.
            Err(PageError::Rows(error)) if is_whole && error.response_code() != Code::Internal => {
                (error, false)
            }
            // A node that is merely busy says nothing about the size of the change.
            Err(PageError::Transaction(error))
                if is_whole
                    && error.response_code() == Code::Overloaded
                    && self.started.elapsed() < RETRY_TIME_MAX =>
            {
                (error, false)
            }
            Err(PageError::Rows(error) | PageError::Transaction(error)) => {
                let is_limit = is_limit(&error);
                (error, is_limit)
            }
        };
        if may_fit_in_parts && is_whole && self.pages.keys.len() > self.pages.step_rows {
            // The largest page may have the same rows, and fail in the same way.
            self.pages.rows = self.pages.step_rows;
        } else if !may_fit_in_parts || !self.pages.shrink() {
            return Err(error.with_rows_done(self.rows_done));
        }
        if is_whole {
            self.phase = Phase::Dividing;
        }
        Ok(())
    }

    /// Returns the number of visited rows.
    pub(super) fn finish(self) -> u64 {
        self.rows_done
    }
}

/// The rows of one transaction.
#[derive(Clone)]
pub(super) struct BulkPage {
    pub(super) keys: Arc<[String]>,
    pub(super) prefix_bytes: usize,
    scope: Arc<Scope>,
    is_whole: bool,
    deadline: Option<Instant>,
    /// Whether no key follows `keys`.
    is_last: bool,
    /// Whether no earlier transaction [was checked](Visited::is_checked).
    pub(super) is_first_check: bool,
    step_rows: usize,
    /// The job's progress, without this page's rows and its last key.
    position: Option<Position>,
}

impl BulkPage {
    pub(super) fn is_in_job(&self) -> bool {
        self.scope.job.is_some()
    }

    pub(super) fn progress(&self) -> Progress {
        Progress { is_bulk: !self.is_whole, ..Progress::start() }
    }

    pub(super) fn cursor<'a>(&'a self, tx: &'a Transaction) -> PageCursor<'a> {
        let cursor = PageCursor::new(tx, &self.keys, self.step_rows);
        if self.is_whole { cursor.whole() } else { cursor }
    }

    /// See [`JobCall::read_claim`].
    pub(super) async fn read_claim(&self, tx: &Transaction) -> Result<Option<Bytes>> {
        match &self.scope.job {
            Some(call) => call.read_claim(tx).await,
            None => Ok(None),
        }
    }

    /// Returns why this transaction must be safe to repeat, with the remedy.
    pub(super) fn reason_to_check(&self) -> Option<&'static str> {
        match &self.scope.job {
            Some(call) => call.must_be_repeatable.then_some(CHOICES),
            None => (!self.is_whole).then_some(TOO_LARGE),
        }
    }

    /// Writes the progress after this transaction.
    pub(super) async fn record(
        &self,
        tx: &Transaction,
        claim: Option<Bytes>,
        visited: Visited,
    ) -> Result<()> {
        let (Some(call), Some(claim), Some(position)) = (&self.scope.job, claim, &self.position)
        else {
            return Ok(());
        };
        let rows = position.rows + visited.rows;
        let is_done = self.is_last && visited.keys == self.keys.len();
        let progress = match self.keys[..visited.keys].last().filter(|_| !is_done) {
            Some(after) => {
                CallProgress::At(Position { rows, after: after.clone(), ..position.clone() })
            }
            None => CallProgress::Done(rows),
        };
        call.record(tx, &claim, progress).await
    }

    /// Returns the key at `position`, if its row still exists and is in the range.
    pub(super) async fn key_in_range(
        &self,
        tx: &Transaction,
        position: usize,
    ) -> Result<Option<&str>> {
        if position > 0 && self.deadline.is_some_and(|deadline| deadline < Instant::now()) {
            let detail = "the transaction took half of the time that its job had left";
            return Err(Error::new(Code::Overloaded, detail).misuse());
        }
        let key = self.keys[position].as_str();
        let Some(json) = tx.get_json(key).await? else { return Ok(None) };
        let Some(index) = &self.scope.index else { return Ok(Some(key)) };
        Ok(index_position(index, key, &json)?
            .filter(|position| self.scope.range.contains(position))
            .map(|_| key))
    }
}

/// Returns whether a transaction was too large, too slow or too contended, and has changed nothing.
pub(super) fn is_limit(error: &Error) -> bool {
    matches!(
        error.code(),
        Code::BodyTooLarge | Code::ResultTooLarge | Code::PrefixTooLarge | Code::Overloaded
    ) && error.outcome() == Outcome::NotApplied
}
