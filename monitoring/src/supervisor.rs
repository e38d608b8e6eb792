//! Keeps a background task from ending unnoticed, which is what Tokio does with one that panics.
//!
//! Every task that lives as long as its node has one of two policies:
//!
//! - A [`Supervisor`] **restarts** it. This is the rule, because the same data may make the task
//!   panic on every node, and the cluster must outlive that.
//! - [`essential`] **stops the node**. This is for a task that cannot take up its work again: it
//!   may have left files, or a safeguard of consensus, half changed.
//!
//! A task that serves one request or connection needs neither, because its client gets an error.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use prometheus::{IntCounter, Opts, Registry};
use tokio::sync::watch;

/// Keeps a task that panics at every start from taking a core and filling the log.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Restarts the tasks of one component after a panic, and logs and counts each restart.
#[derive(Debug, Clone)]
pub struct Supervisor {
    restarts: IntCounter,
}

impl Supervisor {
    /// Registers `hearth_task_restarts_total{component}`.
    ///
    /// # Errors
    /// Fails if `component` already has a supervisor.
    pub fn register(registry: &Registry, component: &str) -> prometheus::Result<Self> {
        let help = "Number of times that a background task panicked and was restarted. The log \
                    names the task.";
        let options = Opts::new("hearth_task_restarts_total", help);
        let restarts = IntCounter::with_opts(options.const_label("component", component))?;
        registry.register(Box::new(restarts.clone()))?;
        Ok(Self { restarts })
    }

    /// Returns a future that runs `start` on a clone of `input`, again after each panic, until it
    /// returns.
    pub fn restarting<T, S, F>(
        &self,
        name: &'static str,
        input: T,
        start: S,
    ) -> impl Future<Output = ()> + use<T, S, F>
    where
        T: Clone,
        S: Fn(T) -> F,
        F: Future<Output = ()>,
    {
        let supervisor = self.clone();
        async move {
            loop {
                let task = start(input.clone());
                if !supervisor.must_restart(name, task).await {
                    return;
                }
            }
        }
    }

    /// Runs `task`, which may borrow its state. Returns `false` if it ends by itself. After a
    /// panic, returns `true` when it is time to start it again.
    pub async fn must_restart(&self, name: &'static str, task: impl Future<Output = ()>) -> bool {
        let Err(message) = catch_panic(Box::pin(task)).await else { return false };
        self.report(name, &message);
        tokio::time::sleep(RESTART_DELAY).await;
        true
    }

    /// Runs `work` on this thread, again after each panic, until it returns.
    pub fn run_blocking(&self, name: &'static str, mut work: impl FnMut()) {
        while let Err(panic) = catch_unwind(AssertUnwindSafe(&mut work)) {
            self.report(name, &describe(&*panic));
            std::thread::sleep(RESTART_DELAY);
        }
    }

    fn report(&self, task: &str, panic: &str) {
        self.restarts.inc();
        tracing::error!(task, panic, "a background task panicked, and will be restarted");
    }
}

/// Returns a future that runs `task`. After a panic, it sends the reason for stopping the node to
/// `failure`, unless that already has one.
pub fn essential<F: Future<Output = ()>>(
    name: &'static str,
    failure: watch::Sender<Option<String>>,
    task: F,
) -> impl Future<Output = ()> {
    let task = Box::pin(task);
    async move {
        if let Err(message) = catch_panic(task).await {
            failure.send_modify(|reason| {
                reason.get_or_insert_with(|| format!("the task {name:?} panicked: {message}"));
            });
        }
    }
}

/// Returns the message of the panic that ends `task`, if any.
async fn catch_panic<F: Future<Output = ()>>(mut task: Pin<Box<F>>) -> Result<(), String> {
    poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(describe(&*panic))),
    })
    .await
}

fn describe(panic: &(dyn Any + Send)) -> String {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn task_is_restarted_and_counted_until_it_returns() {
        let registry = Registry::new();
        let supervisor = Supervisor::register(&registry, "store").unwrap();
        Supervisor::register(&registry, "node").unwrap();
        let starts = Cell::new(0);
        let run = || assert!(starts.replace(starts.get() + 1) % 2 == 1, "every other start");
        let task = move |()| async move {
            tokio::task::yield_now().await;
            run();
        };
        supervisor.restarting("task", (), task).await;
        assert_eq!(starts.get(), 2);
        supervisor.run_blocking("thread", run);
        assert_eq!(starts.get(), 4);
        let metrics = crate::registry::encode(&registry).unwrap();
        for series in ["{component=\"store\"} 2\n", "{component=\"node\"} 0\n"] {
            assert!(metrics.contains(&format!("hearth_task_restarts_total{series}")), "{metrics}");
        }
    }

    #[tokio::test]
    async fn first_panic_of_an_essential_task_is_the_failure() {
        let (failure, reason) = watch::channel(None);
        let task = |name, number: u32| {
            essential(name, failure.clone(), async move { assert!(number == 0, "got {number}") })
        };
        task("done", 0).await;
        assert_eq!(*reason.borrow(), None);
        task("first", 1).await;
        task("second", 2).await;
        assert_eq!(reason.borrow().as_deref(), Some("the task \"first\" panicked: got 1"));
    }
}
