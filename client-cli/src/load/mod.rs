//! Load on servers, and what is measured of it: for `hearth bench`, and for programs that compare servers.
//!
//! **Idea.** A [`Requester`] is one connection with one request in flight. [`drive`] has it ask until the time of its
//! [`Plan`] is over, at its [`Pace`], and tells a [`Recorder`] what became of each request. [`Running`] does that with many
//! of them on threads of their own. Requests are bytes that are laid out once ([`request`]), and answers are read no further
//! than they must be ([`http1`]): often the servers are on the same machine, and lack what the load takes.
//!
//! **What counts.** Only what was answered as it should be is an answer; anything else is an error, with its reason. What is in
//! flight at the end is waited for: its latency counts, or the slowest would be missing.
//!
//! Deliberately absent: several requests in flight on a connection. Whoever wants more opens more.

pub mod each;
pub mod http1;
pub mod keys;
pub mod pace;
pub mod recorder;
pub mod request;
pub mod running;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Sleep, sleep};

pub use each::ask_each;
pub use keys::Keys;
pub use pace::Pace;
pub use recorder::{Recorder, Seen};
pub use running::Running;

/// One connection, with one request in flight. It connects again by itself when it has to.
pub trait Requester {
    /// Pause after a failed request, so that a server that is down is not retried in a tight loop.
    const FAILURE_PAUSE: Duration = Duration::from_millis(10);

    /// Lets a client with its own schedule delay the request that became due at `due`. Returns the time from which
    /// latency is measured, or `None` to end [`drive`]. The default does not wait.
    fn ready(&mut self, due: Instant) -> impl Future<Output = Option<Instant>> + Send {
        std::future::ready(Some(due))
    }

    /// Sends a request of kind `operation` for `key`, and waits for the whole answer. Dropped half-way, it begins with a new
    /// connection the next time.
    ///
    /// # Errors
    /// Why the answer is not as it should be, in words that are the same for all errors of a kind.
    fn ask(&mut self, operation: usize, key: u32) -> impl Future<Output = Result<(), String>> + Send;
}

/// What all connections of a run have in common.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How often each kind of request is asked, in relation to the others.
    pub shares: Vec<u32>,
    /// What they are asked for.
    pub keys: Keys,
    /// How long a request may take.
    pub timeout: Duration,
    /// From when on answers count.
    pub begin: Instant,
    /// Until when requests are sent.
    pub end: Instant,
}

impl Plan {
    fn draw_operation(&self, random: &mut StdRng) -> usize {
        if self.shares.len() < 2 {
            return 0;
        }
        let mut left = random.random_range(0..self.shares.iter().sum::<u32>().max(1));
        let is_it = |share: &u32| {
            let found = left < *share;
            left = left.saturating_sub(*share);
            found
        };
        self.shares.iter().position(is_it).unwrap_or_default()
    }
}

/// Asks at `pace` until the time of `plan` is over and the last request is answered.
pub async fn drive<R: Requester>(
    mut requester: R,
    plan: Arc<Plan>,
    mut pace: Pace,
    mut random: StdRng,
    recorder: Arc<Recorder>,
) {
    let mut limit = Limit { length: plan.timeout, timer: Box::pin(sleep(plan.timeout)) };
    let mut now = Instant::now();
    while let Some(due) = pace.next(now, plan.end).await
        && let Some(due) = requester.ready(due).await
    {
        let operation = plan.draw_operation(&mut random);
        let asking = requester.ask(operation, plan.keys.draw(&mut random));
        let answer = limit.within(asking, now.max(due)).await;
        now = Instant::now();
        let counts = now >= plan.begin;
        match answer {
            Some(Ok(())) if counts => recorder.answered(operation, now - due, now >= plan.end),
            Some(Ok(())) => {}
            failed => {
                if counts {
                    let reason = failed.and_then(Result::err);
                    recorder.failed(reason.as_deref().unwrap_or("no answer in time"));
                }
                if !R::FAILURE_PAUSE.is_zero() {
                    sleep(R::FAILURE_PAUSE).await;
                }
                now = Instant::now();
            }
        }
    }
}

/// A time limit for one request after another. They share a timer, since making one for each would cost about as much as a
/// system call.
struct Limit {
    length: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Limit {
    /// What comes of `asking`, which began at `began`; `None` when it took too long.
    async fn within<T>(&mut self, asking: impl Future<Output = T>, began: Instant) -> Option<T> {
        let (mut asking, end) = (pin!(asking), began + self.length);
        loop {
            tokio::select! {
                biased;
                answer = &mut asking => return Some(answer),
                () = &mut self.timer => {
                    // Set for an earlier request, most often.
                    let is_over = Instant::now() >= end;
                    self.timer.as_mut().reset(if is_over { end + self.length } else { end }.into());
                    if is_over {
                        return None;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
