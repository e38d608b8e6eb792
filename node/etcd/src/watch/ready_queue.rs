//! The queue from which a stream learns which of its inputs to poll.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// An input of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    Requests,
    ProgressTimer,
    AccessChanges,
    Watch(i64),
}

/// The inputs that were woken, oldest first. Its length is bounded by the number of signals.
pub(super) struct ReadyQueue {
    state: Arc<Mutex<QueueState>>,
    turns: u8,
}

/// A channel would spread this over many cache lines, all of which are cold when an event reaches
/// thousands of streams.
#[derive(Default)]
struct QueueState {
    inputs: VecDeque<Input>,
    /// Set while the stream waits for an input.
    waker: Option<Waker>,
}

/// The waker of one input. It queues the input once, until [`Signal::reset`] is called.
pub(super) struct Signal {
    input: Input,
    is_queued: AtomicBool,
    queue: Arc<Mutex<QueueState>>,
}

impl ReadyQueue {
    pub(super) fn new() -> Self {
        Self { state: Arc::default(), turns: 0 }
    }

    /// Queues a new input, and returns its signal.
    pub(super) fn add(&self, input: Input) -> Arc<Signal> {
        let signal = Arc::new(Signal {
            input,
            is_queued: AtomicBool::new(false),
            queue: Arc::clone(&self.state),
        });
        signal.wake_by_ref();
        signal
    }

    /// Waits for the next input. Yields to other tasks regularly, even if inputs are always ready.
    pub(super) async fn next(&mut self) -> Input {
        self.turns = self.turns.wrapping_add(1);
        if self.turns == 0 {
            tokio::task::yield_now().await;
        }
        poll_fn(|cx| {
            let mut state = self.state.lock();
            let input = state.inputs.pop_front();
            state.waker = input.is_none().then(|| cx.waker().clone());
            input.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

impl Signal {
    /// Records that the input has left the queue. Call it before polling the input.
    pub(super) fn reset(&self) {
        // A swap, so that the next poll sees the cause of any wakeup that found the input queued.
        self.is_queued.swap(false, Ordering::AcqRel);
    }

    /// Polls the input with this waker. An input that is ready has registered no waker, so it is
    /// queued again.
    pub(super) fn poll<T>(
        self: &Arc<Self>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let result = poll(&mut Context::from_waker(&Waker::from(Arc::clone(self))));
        if result.is_ready() {
            self.wake_by_ref();
        }
        result
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            let mut state = self.queue.lock();
            state.inputs.push_back(self.input);
            if let Some(waker) = state.waker.take() {
                drop(state);
                waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn woken_inputs_are_queued_once_and_in_order() {
        let mut queue = ReadyQueue::new();
        let signals = [0, 1, 2].map(|id| queue.add(Input::Watch(id)));
        let mut drain = || std::iter::from_fn(|| queue.next().now_or_never()).collect::<Vec<_>>();
        assert_eq!(drain(), [0, 1, 2].map(Input::Watch));
        signals.iter().for_each(|signal| signal.reset());

        assert!(signals[1].poll(|_| Poll::<()>::Pending).is_pending());
        assert!(signals[2].poll(|_| Poll::Ready(())).is_ready());
        signals[0].wake_by_ref();
        signals[2].wake_by_ref();
        assert_eq!(drain(), [2, 0].map(Input::Watch));
    }
}
