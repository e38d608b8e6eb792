//! Ends a live query or a watch when a condition outside it no longer holds.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use futures_util::{FutureExt, StreamExt};

use crate::{Error, Result};

/// The condition under which a stream continues.
pub trait StreamGuard: Send + Sync {
    /// Fails unless the condition holds after all changes that the stream has seen.
    fn check(self: Arc<Self>) -> BoxFuture<'static, Result<()>>;
    /// Waits until [`StreamGuard::check`] fails.
    fn failure(self: Arc<Self>) -> BoxFuture<'static, Error>;
}

/// Returns the `items` that pass `guard`, and then its error.
pub(crate) fn guard_stream<S, T>(
    items: S,
    guard: Option<Arc<dyn StreamGuard>>,
) -> impl Stream<Item = Result<T>> + Unpin
where
    S: Stream<Item = Result<T>> + Unpin,
{
    let Some(guard) = guard else { return items.left_stream() };
    let failure = Arc::clone(&guard).failure();
    let mut state = Some(Box::new(Guarded { items, guard, failure, unchecked: None }));
    let items = stream::poll_fn(move |context| {
        let Some(guarded) = &mut state else { return Poll::Ready(None) };
        Poll::Ready(ready!(guarded.poll_next(context)).unwrap_or_else(|error| {
            state = None;
            Some(Err(error))
        }))
    });
    items.right_stream()
}

struct Guarded<S, T> {
    items: S,
    guard: Arc<dyn StreamGuard>,
    failure: BoxFuture<'static, Error>,
    /// An item, and the check that it waits for.
    unchecked: Option<(T, BoxFuture<'static, Result<()>>)>,
}

impl<S: Stream<Item = Result<T>> + Unpin, T> Guarded<S, T> {
    /// The outer error is that of the guard.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Result<T>>>> {
        if let Poll::Ready(error) = self.failure.poll_unpin(context) {
            return Poll::Ready(Err(error));
        }
        let (_, check) = match &mut self.unchecked {
            Some(unchecked) => unchecked,
            none => match ready!(self.items.poll_next_unpin(context)) {
                Some(Ok(item)) => none.insert((item, Arc::clone(&self.guard).check())),
                other => return Poll::Ready(Ok(other)),
            },
        };
        ready!(check.poll_unpin(context))?;
        Poll::Ready(Ok(self.unchecked.take().map(|(item, _)| Ok(item))))
    }
}
