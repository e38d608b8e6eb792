//! Shared queries: live queries whose subscribers share one run.
//!
//! The subscribers of one function, argument and authorization are a [`Group`]. Its task reruns the
//! query, and publishes the latest result. Suppose that this is from revision 10, and a subscriber
//! joins while the leader is at 12:
//!
//! | The group | The joiner's first result |
//! |---|---|
//! | Nothing that it read has changed by 12 | is the published value, with revision 12 |
//! | Something has changed | comes from the joiner's own run, because a request must not wait for a turn |
//! | does not exist, or has failed | comes from the joiner's own run, which starts a new group |
//!
//! The first result is therefore linearizable, and so is an error in its place.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};

use crate::backend::{Sharing, Subscription, WirePosition};
use crate::guard::guard_stream;
use crate::transaction::Transaction;
use crate::transaction::live::{Evaluation, run};
use crate::{Code, Error, Result, Store};

/// The function of a [shared query](Store::live_shared). Every
/// `async fn(&Transaction, A) -> Result<R>` whose future is `Send` implements this.
pub trait QueryFn<'a, A, R>: Copy + Send + Sync + 'static {
    #[doc(hidden)]
    fn call(self, tx: &'a Transaction, argument: A) -> BoxFuture<'a, Result<R>>;
}

impl<'a, A, R, F, Run> QueryFn<'a, A, R> for F
where
    F: FnOnce(&'a Transaction, A) -> Run + Copy + Send + Sync + 'static,
    Run: Future<Output = Result<R>> + Send + 'a,
{
    fn call(self, tx: &'a Transaction, argument: A) -> BoxFuture<'a, Result<R>> {
        Box::pin(self(tx, argument))
    }
}

/// One result of a [shared query](Store::live_shared). Its value is not copied for each subscriber.
pub struct SharedResult<R> {
    publication: Arc<Publication<R>>,
    /// Later than that of the publication, if a joiner has confirmed it.
    revision: u64,
}

impl<R> SharedResult<R> {
    /// Returns the value that the function has returned.
    pub fn value(&self) -> &R {
        &self.publication.run.value
    }

    /// Returns the revision of a snapshot that has this value.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// See [`QueryResult::position`](crate::QueryResult::position).
    pub fn position(&self) -> String {
        WirePosition { revision: self.revision, ..self.publication.run.position }.to_string()
    }

    /// Returns the encoding that the subscribers share, with its hash. A failure is not kept.
    #[doc(hidden)]
    pub fn encoding(&self, encode: impl FnOnce() -> Result<(Bytes, u64)>) -> Result<(Bytes, u64)> {
        match &mut *self.publication.encoding.lock() {
            Some(encoding) => Ok(encoding.clone()),
            none => Ok(none.insert(encode()?).clone()),
        }
    }
}

impl<R: fmt::Debug> fmt::Debug for SharedResult<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut result = f.debug_struct("SharedResult");
        result.field("value", self.value()).field("revision", &self.revision).finish()
    }
}

impl Store {
    /// Like [`Store::live`], but the subscribers of a node that pass the same function and an equal
    /// `argument` share one run for each change. `hearth::sse` also encodes its result only once.
    ///
    /// ```
    /// use futures_util::TryStreamExt;
    /// use hearth::{Result, Table, Transaction};
    ///
    /// const VOTES: Table<i64> = Table::new("votes/");
    ///
    /// async fn votes(tx: &Transaction, poll: String) -> Result<i64> {
    ///     Ok(tx.get(VOTES.key(poll)).await?.unwrap_or(0))
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), hearth::BoxError> {
    /// # let cluster = hearth::testing::Cluster::start(1, || hearth::App::new("doc", "0")).await?;
    /// # let store = cluster.store(0);
    /// let mut results = store.live_shared(votes, "tea".to_owned()).await?;
    /// assert_eq!(*results.try_next().await?.unwrap().value(), 0);
    /// store.add(VOTES.key("tea"), 1).await?;
    /// assert_eq!(*results.try_next().await?.unwrap().value(), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// Pass a named `async fn`. It has one owned argument: a tuple for several, or `()` for none. It
    /// cannot capture a variable, so one user's data cannot reach another by mistake. A closure that
    /// does is refused by `cargo build`:
    ///
    /// ```compile_fail,E0080
    /// # use hearth::{Result, Store, Transaction};
    /// async fn follow(store: Store, user: u64) -> Result<()> {
    ///     store.live_shared(move |_: &Transaction, ()| async move { Ok(user) }, ()).await.map(drop)
    /// }
    /// # let _ = (|store| Box::pin(follow(store, 1)) as _) as fn(Store) -> std::pin::Pin<Box<dyn Future<Output = _>>>;
    /// ```
    ///
    /// Behind a `Role`, only clients with the same credential share a run. The first result of each
    /// subscriber is linearizable, but its value may have been computed long ago. Turn an
    /// [`expires_in`](crate::Entry::expires_in) into a time before you return it.
    ///
    /// # Errors
    /// Those of [`Store::live`]. An error of a later run ends the streams of all its subscribers.
    pub async fn live_shared<F, A, R>(
        &self,
        query: F,
        argument: A,
    ) -> Result<impl Stream<Item = Result<SharedResult<R>>> + Send + Unpin + use<F, A, R>>
    where
        F: for<'a> QueryFn<'a, A, R>,
        A: Clone + Eq + Hash + Send + Sync + 'static,
        R: Send + Sync + 'static,
    {
        // Its type then identifies the function.
        const {
            assert!(
                size_of::<F>() == 0,
                "a shared query must not capture variables. Pass an `async fn` by its name, and the \
                 variables as its argument"
            );
        }
        let mut subscription = self.backend()?.clone().subscribe().await?;
        let sharing = subscription.share().await?;
        let key = GroupKey {
            function: TypeId::of::<F>(),
            authorization: sharing.authorization.clone(),
            argument,
        };
        let (group, first) = if let Some(group) = sharing.queries.find(&key)
            && let Some(first) = group.reuse_latest(&mut *subscription).await?
        {
            (group, first)
        } else {
            // In a task of its own, the run cannot see the task-local variables of this request.
            let mut task = JoinSet::new();
            let argument = key.argument.clone();
            let run =
                async move { (evaluate(&mut *subscription, query, &argument).await, subscription) };
            task.spawn_on(run, &sharing.runtime);
            let first;
            (first, subscription) = match task.join_next().await {
                Some(Ok(outcome)) => outcome,
                Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
                _ => return Err(stopped()),
            };
            let first = first?;
            let group = Group::start_or_join(&sharing, &key, query, subscription.fork()?, &first);
            (group, SharedResult { revision: first.revision(), publication: first })
        };
        let subscriber = Subscriber {
            latest: group.latest.clone(),
            revision: first.revision,
            subscription,
            _group: group,
        };
        let later = stream::try_unfold(subscriber, |mut subscriber| async move {
            Ok(Some((subscriber.next().await?, subscriber)))
        });
        let results = Box::pin(stream::iter([Ok(first)]).chain(later).fuse());
        Ok(guard_stream(results, self.0.stream_guard()))
    }
}

fn stopped() -> Error {
    Error::new(Code::NoLeader, "this node has stopped. Use another one")
}

/// One run, as its subscribers share it.
struct Publication<R> {
    run: Evaluation<R>,
    encoding: Mutex<Option<(Bytes, u64)>>,
}

impl<R> Publication<R> {
    fn revision(&self) -> u64 {
        self.run.position.revision
    }
}

/// The latest result of a group. An error is its last.
type Latest<R> = Result<Arc<Publication<R>>>;

fn evaluate<'s, F, A, R>(
    subscription: &'s mut dyn Subscription,
    query: F,
    argument: &A,
) -> BoxFuture<'s, Latest<R>>
where
    F: for<'a> QueryFn<'a, A, R>,
    A: Clone + Send + Sync + 'static,
    R: Send + 'static,
{
    let argument = argument.clone();
    let closure = async move |tx: &Transaction| query.call(tx, argument).await;
    Box::pin(async move {
        let run = run(subscription, &closure).await?;
        Ok(Arc::new(Publication { run, encoding: Mutex::default() }))
    })
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct GroupKey<A> {
    function: TypeId,
    authorization: String,
    argument: A,
}

/// The subscribers of one query. It ends with the last of them.
struct Group<A: Eq + Hash + Send + Sync + 'static, R: Send + Sync + 'static> {
    key: GroupKey<A>,
    queries: Arc<SharedQueries>,
    latest: watch::Receiver<Latest<R>>,
    /// Asks for a run. The task itself may miss a change that a joiner has seen, if it was undone.
    rerun: Arc<Notify>,
    task: AbortHandle,
}

impl<A: Clone + Eq + Hash + Send + Sync + 'static, R: Send + Sync + 'static> Group<A, R> {
    /// Starts a group with a subscriber's `first` result. If one exists, asks that for a new run.
    fn start_or_join(
        sharing: &Sharing,
        key: &GroupKey<A>,
        query: impl for<'a> QueryFn<'a, A, R>,
        subscription: Box<dyn Subscription>,
        first: &Arc<Publication<R>>,
    ) -> Arc<Self> {
        let (publisher, latest) = watch::channel(Ok(Arc::clone(first)));
        let rerun = Arc::new(Notify::new());
        let argument = key.argument.clone();
        let task = publish(subscription, query, argument, publisher, Arc::clone(&rerun));
        let group = Arc::new(Self {
            key: key.clone(),
            queries: Arc::clone(&sharing.queries),
            latest,
            rerun,
            task: sharing.runtime.spawn(task).abort_handle(),
        });
        let (is_first, rival) = sharing.queries.with_groups(|groups| {
            let rival = groups.get(key).and_then(Weak::upgrade);
            let is_first = rival.as_ref().is_none_or(|rival: &Arc<Self>| rival.has_ended());
            if is_first {
                groups.insert(key.clone(), Arc::downgrade(&group));
            }
            // The rival is dropped after the lock is released, because its `drop` takes it.
            (is_first, rival)
        });
        let Some(existing) = rival.filter(|_| !is_first) else { return group };
        existing.rerun.notify_one();
        existing
    }

    fn has_ended(&self) -> bool {
        self.latest.has_changed().is_err() || self.latest.borrow().is_err()
    }

    /// Returns the latest result, if it can be the first of a joiner.
    async fn reuse_latest(&self, joiner: &mut dyn Subscription) -> Result<Option<SharedResult<R>>> {
        let Ok(publication) = self.latest.borrow().clone() else { return Ok(None) };
        let revision = joiner.reuse(&publication.run.reads, publication.revision()).await?;
        Ok(revision.map(|revision| SharedResult { publication, revision }))
    }
}

impl<A: Eq + Hash + Send + Sync + 'static, R: Send + Sync + 'static> Drop for Group<A, R> {
    fn drop(&mut self) {
        self.task.abort();
        self.queries.with_groups::<A, R, _>(|groups| {
            // The entry may be that of a successor.
            if groups.get(&self.key).is_some_and(|group| group.strong_count() == 0) {
                groups.remove(&self.key);
            }
        });
    }
}

/// Reruns a query, and publishes its results up to the first error.
async fn publish<A: Clone + Send + Sync + 'static, R: Send + Sync + 'static>(
    mut subscription: Box<dyn Subscription>,
    query: impl for<'a> QueryFn<'a, A, R>,
    argument: A,
    publisher: watch::Sender<Latest<R>>,
    rerun: Arc<Notify>,
) {
    loop {
        let Ok(last) = publisher.borrow().clone() else { return };
        let next = async {
            tokio::select! {
                changed = subscription.changed(&last.run.reads) => changed?,
                () = rerun.notified() => {}
            }
            evaluate(&mut *subscription, query, &argument).await
        };
        let next = AssertUnwindSafe(next).catch_unwind().await;
        drop(publisher.send_replace(next.unwrap_or_else(|_| Err(Error::internal("it panicked")))));
    }
}

struct Subscriber<A: Eq + Hash + Send + Sync + 'static, R: Send + Sync + 'static> {
    latest: watch::Receiver<Latest<R>>,
    /// The revision of the last result.
    revision: u64,
    subscription: Box<dyn Subscription>,
    _group: Arc<Group<A, R>>,
}

impl<A: Eq + Hash + Send + Sync + 'static, R: Send + Sync + 'static> Subscriber<A, R> {
    async fn next(&mut self) -> Result<SharedResult<R>> {
        let revision = self.revision;
        let is_newer = |latest: &Latest<R>| {
            latest.as_ref().map_or(true, |publication| publication.revision() > revision)
        };
        if self.latest.wait_for(is_newer).await.is_err() {
            return Err(stopped());
        }
        // Thousands of subscribers that all send at once would delay requests.
        let _turn = self.subscription.wait_for_turn().await;
        let publication = self.latest.borrow().clone()?;
        self.revision = publication.revision();
        Ok(SharedResult { publication, revision: self.revision })
    }
}

type Groups<A, R> = HashMap<GroupKey<A>, Weak<Group<A, R>>>;

/// The groups of a node. It has one `Groups` for each pair of types in the program.
#[derive(Debug, Default)]
pub struct SharedQueries(Mutex<HashMap<TypeId, Box<dyn Any + Send>>>);

impl SharedQueries {
    fn find<A, R>(&self, key: &GroupKey<A>) -> Option<Arc<Group<A, R>>>
    where
        A: Eq + Hash + Send + Sync + 'static,
        R: Send + Sync + 'static,
    {
        self.with_groups(|groups| groups.get(key)?.upgrade())
    }

    #[expect(clippy::expect_used, reason = "the key of each entry is its type")]
    fn with_groups<A, R, T>(&self, action: impl FnOnce(&mut Groups<A, R>) -> T) -> T
    where
        A: Eq + Hash + Send + Sync + 'static,
        R: Send + Sync + 'static,
    {
        let mut tables = self.0.lock();
        let entry = tables.entry(TypeId::of::<Groups<A, R>>());
        let groups = entry.or_insert_with(|| Box::new(Groups::<A, R>::new()));
        action(groups.downcast_mut().expect("the entry has this type"))
    }
}
