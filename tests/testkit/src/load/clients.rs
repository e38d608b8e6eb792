//! Clients that run in the background of a test and check their own responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::wait;

/// A client, which may be a closure.
pub trait Step: Send + 'static {
    /// Sends the next request. Returns the index of the node that served it, or `None` if it failed
    /// in a way that the test allows. An error stops the client and fails the test.
    fn step(&mut self) -> impl Future<Output = Result<Option<usize>>> + Send;
}

impl<F, S> Step for F
where
    F: FnMut() -> S + Send + 'static,
    S: Future<Output = Result<Option<usize>>> + Send,
{
    fn step(&mut self) -> impl Future<Output = Result<Option<usize>>> + Send {
        self()
    }
}

/// Clients that repeat their step. They are cancelled on drop.
#[derive(Debug)]
pub struct Clients<C> {
    tasks: JoinSet<C>,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Number of requests that each node has served.
    served: BTreeMap<usize, u64>,
    first_error: Option<String>,
    is_stopping: bool,
}

impl<C: Step> Clients<C> {
    /// Starts `clients` on the current runtime.
    pub fn start(clients: impl IntoIterator<Item = C>) -> Self {
        let progress = Arc::default();
        let tasks = clients.into_iter().map(|client| repeat(client, Arc::clone(&progress)));
        Self { tasks: tasks.collect(), progress }
    }

    /// Returns the number of requests that all nodes have served.
    pub fn served(&self) -> u64 {
        self.progress.lock().served.values().sum()
    }

    /// Waits until each of `nodes` has served `count` more requests.
    ///
    /// # Errors
    /// A client fails, or `timeout` elapses.
    pub async fn wait_served(&self, nodes: &[usize], count: u64, timeout: Duration) -> Result<()> {
        let served_by = |node: &usize| self.progress.lock().served.get(node).copied().unwrap_or(0);
        let targets: Vec<u64> = nodes.iter().map(|node| served_by(node) + count).collect();
        let waited = wait::until(timeout, "requests served by each node", async || {
            let served: Vec<u64> = nodes.iter().map(served_by).collect();
            let is_reached = served.iter().zip(&targets).all(|(served, target)| served >= target);
            match self.ensure_no_error() {
                Ok(()) if !is_reached => bail!("{served:?} of {targets:?}"),
                result => Ok(result),
            }
        });
        waited.await.flatten()
    }

    /// Stops each client after its current step, and returns the clients in no particular order.
    ///
    /// # Errors
    /// A client has failed or panicked.
    pub async fn stop(mut self) -> Result<Vec<C>> {
        self.progress.lock().is_stopping = true;
        let mut clients = Vec::new();
        while let Some(client) = self.tasks.join_next().await {
            clients.push(client.context("a client panicked")?);
        }
        self.ensure_no_error().map(|()| clients)
    }

    fn ensure_no_error(&self) -> Result<()> {
        self.progress.lock().first_error.clone().map_or(Ok(()), |error| Err(anyhow!(error)))
    }
}

async fn repeat<C: Step>(mut client: C, progress: Arc<Mutex<Progress>>) -> C {
    while !progress.lock().is_stopping {
        match client.step().await {
            Ok(Some(node)) => *progress.lock().served.entry(node).or_default() += 1,
            Ok(None) => {}
            Err(error) => {
                progress.lock().first_error.get_or_insert(format!("{error:#}"));
                break;
            }
        }
    }
    client
}
