//! Runs the streams of a gRPC connection in the connection's own task.
//!
//! With a task per stream, a call passes between tasks four times. Each step may wake another
//! thread, which then contends for h2's lock on the connection.
//!
//! tokio does not preempt these streams, so a loop that may never wait must yield by itself.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

/// Time after which the task yields, so that thousands of ready streams do not delay heartbeats.
const TIME_SLICE: Duration = Duration::from_millis(1);

thread_local! {
    /// The time from which the streams that this thread is running must yield.
    static SLICE_END: Cell<Instant> = Cell::new(Instant::now());
}

// The bits of `Wakeups::state`.
const CONNECTION: u8 = 1;
const STREAMS: u8 = 2;
const RUNNING: u8 = 4;

/// Passes new streams to a [`StreamSet`], or to the runtime if there is none.
#[derive(Clone)]
pub(super) struct StreamExecutor(Option<Arc<Wakeups>>);

impl StreamExecutor {
    pub(super) fn execute(&self, stream: impl Future<Output = ()> + Send + 'static) {
        let Some(wakeups) = &self.0 else { return drop(tokio::spawn(stream)) };
        wakeups.new_streams.lock().push(Stream(Box::pin(stream)));
        wakeups.wake(STREAMS);
    }
}

struct Stream(BoxFuture<'static, ()>);

impl Future for Stream {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= SLICE_END.get() {
            // `FuturesUnordered` returns once two of its futures have done this.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        // As in a task, a panic ends only its stream.
        catch_unwind(AssertUnwindSafe(|| self.0.poll_unpin(cx))).unwrap_or(Poll::Ready(()))
    }
}

#[derive(Default)]
struct Wakeups {
    state: AtomicU8,
    task: AtomicWaker,
    new_streams: Mutex<Vec<Stream>>,
}

impl Wakeups {
    fn wake(&self, part: u8) {
        if self.state.fetch_or(part, Ordering::AcqRel) == 0 {
            self.task.wake();
        }
    }
}

struct PartWaker(Arc<Wakeups>, u8);

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.wake(self.1);
    }
}

/// The streams of one connection. Dropping it cancels them.
pub(super) struct StreamSet {
    wakeups: Arc<Wakeups>,
    streams: FuturesUnordered<Stream>,
    /// For the connection and for the streams.
    wakers: [Waker; 2],
}

impl StreamSet {
    /// Creates a set, and an executor that uses it if it `is_enabled`.
    pub(super) fn new(is_enabled: bool) -> (Self, StreamExecutor) {
        let wakeups = Arc::<Wakeups>::default();
        let waker = |part| Waker::from(Arc::new(PartWaker(Arc::clone(&wakeups), part)));
        let wakers = [CONNECTION, STREAMS].map(waker);
        let executor = StreamExecutor(is_enabled.then(|| Arc::clone(&wakeups)));
        (Self { wakeups, streams: FuturesUnordered::new(), wakers }, executor)
    }

    /// Runs the streams and `connection` until that ends. Cancel safe.
    pub(super) async fn run<T>(&mut self, mut connection: impl Future<Output = T> + Unpin) -> T {
        self.wakeups.state.fetch_or(CONNECTION, Ordering::AcqRel);
        loop {
            match poll_fn(|cx| self.poll_slice(cx, &mut connection)).await {
                Some(output) => return output,
                None => tokio::task::yield_now().await,
            }
        }
    }

    /// Returns the output of `connection`, or `None` if the time slice has ended.
    fn poll_slice<T>(
        &mut self,
        cx: &Context<'_>,
        connection: &mut (impl Future<Output = T> + Unpin),
    ) -> Poll<Option<T>> {
        let (Wakeups { state, task, new_streams }, started) = (&*self.wakeups, Instant::now());
        let [mut connection_cx, mut streams_cx] = self.wakers.each_ref().map(Context::from_waker);
        let take = |part: u8| state.fetch_and(!part, Ordering::AcqRel) & part != 0;
        task.register(cx.waker());
        state.fetch_or(RUNNING, Ordering::AcqRel);
        loop {
            if take(CONNECTION)
                && let Poll::Ready(output) = connection.poll_unpin(&mut connection_cx)
            {
                return Poll::Ready(Some(output));
            }
            if take(STREAMS) {
                self.streams.extend(std::mem::take(&mut *new_streams.lock()));
                // The streams keep up with a connection that has taken long to accept many.
                let now = Instant::now();
                let slice_end = now + TIME_SLICE.max(now - started);
                SLICE_END.set(slice_end);
                // They would exhaust the task's budget for each other.
                let mut poll_next =
                    || unconstrained(self.streams.next()).poll_unpin(&mut streams_cx);
                // h2 0.4 wakes a stream when it reserves capacity for a message, so the set returns
                // after every second message. The connection would then write only those. No stream
                // is added meanwhile, because only the connection adds them.
                while poll_next() == Poll::Ready(Some(()))
                    || (Instant::now() < slice_end && take(STREAMS))
                {}
            }
            if state.compare_exchange(RUNNING, 0, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return Poll::Pending;
            }
            if started.elapsed() >= TIME_SLICE {
                return Poll::Ready(None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn busy_and_panicking_streams_let_others_run() {
        let (mut streams, executor) = StreamSet::new(true);
        let (sender, receiver) = oneshot::channel();
        for _ in 0..3 {
            executor.execute(async { panic!("a handler failed") });
            executor.execute(poll_fn(|cx| {
                cx.waker().wake_by_ref();
                Poll::Pending
            }));
        }
        executor.execute(async { sender.send(tokio::spawn(async { 7 }).await.unwrap()).unwrap() });
        assert_eq!(streams.run(receiver).await, Ok(7));
    }

    /// The clock is paused, so the time slice does not end.
    #[cfg(feature = "simulation")]
    #[tokio::test(start_paused = true)]
    async fn simulated_streams_that_wake_themselves_share_a_turn_of_the_connection() {
        let (mut streams, executor) = StreamSet::new(true);
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        for _ in 0..16 {
            let mut sender = Some(sender.clone());
            executor.execute(poll_fn(move |cx| {
                if let Some(sender) = sender.take() {
                    sender.send(()).unwrap();
                    cx.waker().wake_by_ref();
                }
                Poll::Pending
            }));
        }
        let mut messages = Vec::new();
        assert_eq!(streams.run(Box::pin(receiver.recv_many(&mut messages, 100))).await, 16);
    }
}
