//! A node within a program that has its own `main`.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::anyhow;
use hearthdb_monitoring::logs::recent::RecentLogs;
use hearthdb_server::runtime;
use hearthdb_store::Store;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::app::App;
use crate::config::builder::Config;
use crate::config::descriptors;
use crate::config::options::NodeOptions;
use crate::context::Context;
use crate::error::{NodeError, NodeErrorKind};
use crate::node::{self, Host, RUNTIME_SHUTDOWN_TIMEOUT};
use crate::schema::guard::check_admission;

/// The result of a node, once it has released its data directory and its ports.
type Exit = watch::Receiver<Option<Result<(), NodeError>>>;

/// A running node, from [`App::start`]. Dropping it shuts it down in the background.
///
/// ```
/// use hearth::{App, Config, Key};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// # let directory = tempfile::tempdir()?;
/// let any_port = ([127, 0, 0, 1], 0);
/// let config = Config::new().data_dir(&directory).http_listen(any_port).peer_listen(any_port);
/// let node = App::new("shop", "1.0.0").start(config).await?;
/// if let Err(error) = node.ready().await {
///     // After a failed setup, the store keeps running so that its data can be corrected.
///     eprintln!("{error}");
///     return Err(node.failed().await.into());
/// }
/// assert_eq!(node.store().add(Key::new("starts"), 1).await?, 1);
/// node.shutdown().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "the node shuts down when this is dropped"]
pub struct Node {
    pub(crate) context: Context,
    http_address: SocketAddr,
    app_address: SocketAddr,
    command: watch::Sender<Command>,
    exit: Exit,
    setup_failure: Arc<OnceLock<NodeError>>,
    thread: JoinHandle<()>,
    pub(crate) runtimes: Runtimes,
}

/// The runtimes on which all tasks of a node run.
#[derive(Debug)]
pub(crate) struct Runtimes {
    pub(crate) node: Handle,
    pub(crate) application: Handle,
}

/// The parts of a [`Node`] that exist once it listens.
struct Listening {
    context: Context,
    http_address: SocketAddr,
    app_address: SocketAddr,
    setup_failure: Arc<OnceLock<NodeError>>,
    runtimes: Runtimes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    Run,
    Stop,
    Kill,
}

impl App {
    /// Starts a node within a program that has its own `main`, and returns once it listens. See
    /// [`Node`] for an example.
    ///
    /// The node has its own threads, and changes nothing else in the process. It logs to your
    /// `tracing` subscriber, which needs `hearth::trace_layer` to export traces. The subcommands
    /// `bootstrap`, `restore` and `recover` belong to [`App::main`], so call that if the first
    /// argument is one of them.
    ///
    /// # Errors
    /// Fails if a setting is invalid or an address is in use. [`Node::ready`] reports later
    /// failures, such as those of the data directory and of the setup.
    pub async fn start(self, config: Config) -> Result<Node, NodeError> {
        let options = self.resolve(&config)?;
        self.start_resolved(options).await
    }

    pub(crate) fn resolve(&self, config: &Config) -> Result<NodeOptions, NodeError> {
        config.resolve(&self.program).map_err(|error| NodeError::new(NodeErrorKind::Config, error))
    }

    pub(crate) async fn start_resolved(self, options: NodeOptions) -> Result<Node, NodeError> {
        let (command, commands) = watch::channel(Command::Run);
        let (exited, exit) = watch::channel(None);
        let (listens, listening) = oneshot::channel();
        let thread = thread::Builder::new().name("hearth".to_owned()).spawn(move || {
            let result = run(self, options, commands, listens);
            exited.send_replace(Some(result.map_err(NodeError::other)));
        });
        let thread = thread.map_err(NodeError::other)?;
        match listening.await {
            Ok(Listening { context, http_address, app_address, setup_failure, runtimes }) => {
                Ok(Node {
                    context,
                    http_address,
                    app_address,
                    command,
                    exit,
                    setup_failure,
                    thread,
                    runtimes,
                })
            }
            Err(_) => Err(wait_for_failure(exit).await),
        }
    }
}

impl Node {
    /// Returns the address of the application's router, which is useful with port 0.
    pub fn app_address(&self) -> SocketAddr {
        self.app_address
    }

    /// Returns the address of Hearth's API, console and metrics.
    pub fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// Returns a store that acts as the application. It works on any Tokio runtime.
    pub fn store(&self) -> Store {
        self.context.store()
    }

    /// Waits for the indexes, the backfills, the setup and the row check, and then for [`Context::ready`].
    ///
    /// # Errors
    /// Fails if the node does, for example because another one uses its data directory.
    ///
    /// Also fails with [`NodeErrorKind::Application`] if the setup does, or the release is stale. **The node then keeps running,
    /// and so should your program**: if every node exits, nobody can correct the row that the setup
    /// could not read.
    pub async fn ready(&self) -> Result<(), NodeError> {
        while let Some(state) = self.context.state().filter(|_| self.exit.borrow().is_none()) {
            check_admission(&state)?;
            let hosted = &state.hosted;
            let is_set_up = !hosted.is_setting_up.load(Ordering::Relaxed);
            if is_set_up && (hosted.health.is_admitted() || self.setup_failure.get().is_some()) {
                break;
            }
            drop(state);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if let Some(error) = self.setup_failure.get() {
            return Err(error.clone());
        }
        match self.context.ready().await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.failed().await),
        }
    }

    /// Waits until the node stops by itself, as after a failed write to its disk, and returns the
    /// reason. The program should then exit, or start the node again.
    pub async fn failed(&self) -> NodeError {
        wait_for_failure(self.exit.clone()).await
    }

    /// Hands over leadership and the singleton jobs, finishes the requests in progress, runs the
    /// shutdown hooks, and closes the store. By default, that takes at most about 30 seconds.
    ///
    /// # Errors
    /// Fails if the node had failed, or its disk does not respond.
    pub async fn shutdown(self) -> Result<(), NodeError> {
        self.command.send_replace(Command::Stop);
        wait_for_exit(self.exit).await
    }

    /// Stops the node's tasks wherever they are, and blocks until they have ended.
    pub(crate) fn kill(self) {
        // The last tasks could otherwise record that the others have ended, as after a shutdown.
        if let Some(state) = self.context.state()
            && let Some(store) = state.store.get()
        {
            store.stop_writes();
        }
        self.command.send_replace(Command::Kill);
        // This fails only after a panic, which the panic hook has already reported.
        drop(self.thread.join());
    }

    /// Like [`Node::ready`], but does not wait for the correction of rows that hold up the start.
    pub(crate) async fn ready_unless_rows_fail(&self) -> Result<(), NodeError> {
        let current_failure = || {
            let state = self.context.state()?;
            let index = state.hosted.indexes.failure.lock().clone();
            index.or_else(|| state.hosted.table_scans.failure())
        };
        let failure = async {
            loop {
                match current_failure() {
                    Some(failure) => return anyhow!(failure),
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        tokio::select! {
            result = self.ready() => result,
            failure = failure => Err(NodeError::new(NodeErrorKind::Application, failure)),
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        let state = self.context.state();
        state.is_some_and(|state| state.store.get().is_some_and(|store| store.status().is_leader))
    }
}

async fn wait_for_exit(mut exit: Exit) -> Result<(), NodeError> {
    let result = exit.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
    result.ok_or_else(|| NodeError::other(anyhow!("the node panicked")))?
}

async fn wait_for_failure(exit: Exit) -> NodeError {
    wait_for_exit(exit).await.err().unwrap_or_else(|| NodeError::other(anyhow!("the node stopped")))
}

/// Runs a node on runtimes of its own, which end with it.
fn run(
    app: App,
    mut options: NodeOptions,
    mut commands: watch::Receiver<Command>,
    listens: oneshot::Sender<Listening>,
) -> anyhow::Result<()> {
    let (runtime, application) = (runtime::new("node")?, runtime::new("application")?);
    descriptors::apply_budget(&mut options, descriptors::current_limit())?;
    let host = Host {
        application: application.handle().clone(),
        registry: node::new_registry(&options)?,
        recent_logs: Arc::new(RecentLogs::new(options.log.recent_limits)),
        hangup: None,
        notify: |_| {},
    };
    let (mut kills, mut state) = (commands.clone(), None);
    let lifecycle = async {
        let serving = node::serve(app, options, host).await?;
        // The data directory must stay locked until no task can write to it.
        state = Some(Arc::clone(&serving.state));
        let context = serving.context.clone();
        let runtimes =
            Runtimes { node: Handle::current(), application: application.handle().clone() };
        drop(listens.send(Listening {
            context,
            http_address: serving.http_address,
            app_address: serving.app_address,
            setup_failure: Arc::clone(&serving.setup_failure),
            runtimes,
        }));
        // This also completes if the node is dropped.
        let stop = async { drop(commands.wait_for(|it| *it == Command::Stop).await) };
        let stopping = serving.run_until(stop).await?;
        let failure = stopping.failure.clone();
        anyhow::Ok(stopping.finish().await.map(|()| failure))
    };
    let result = runtime.block_on(async {
        tokio::select! {
            biased;
            Ok(_) = kills.wait_for(|it| *it == Command::Kill) => Ok(Ok(None)),
            result = lifecycle => result,
        }
    });
    application.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    if let Some(store) = state.as_ref().and_then(|state| state.store.get()) {
        // A node that was killed may have watches and live queries on the caller's runtime.
        store.stop_watchers();
    }
    match result? {
        Ok(failure) => {
            drop((runtime, state));
            failure.map_or(Ok(()), |error| Err(error.into()))
        }
        Err(error) => {
            // Dropping them would also block on the disk.
            runtime.shutdown_background();
            std::mem::forget(state);
            let error = anyhow!(error).context("the store was not closed");
            Err(NodeError::new(NodeErrorKind::Store, error).into())
        }
    }
}
