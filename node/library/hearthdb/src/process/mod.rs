//! The process of [`App::main`]: its command line, signals, log and exit status.

mod exit;
mod reaper;
mod systemd;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use futures_util::FutureExt;
use hearthdb_monitoring::logs::{self, LogGuard};
use hearthdb_server::runtime;
use rustix::fs::Mode;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::app::App;
use crate::command_line::{self, Action};
use crate::config::options::NodeOptions;
use crate::config::{descriptors, early_log};
use crate::dev;
use crate::error::{NodeError, format_error_chain};
use crate::node::recovery::bootstrap::bootstrap;
use crate::node::recovery::recover::recover;
use crate::node::recovery::restore::restore;
use crate::node::{self, Host, RUNTIME_SHUTDOWN_TIMEOUT};
use crate::process::exit::NodeLog;

/// Exit code when SIGINT aborts the shutdown. It matches what shells report for a process killed by
/// that signal.
const EXIT_INTERRUPTED: libc::c_int = 128 + libc::SIGINT;

impl App {
    /// Runs the program, as its command line says: one node, `dev`, `restore` and so on. Return the
    /// result from a plain `fn main`, without `#[tokio::main]`.
    ///
    /// This takes over the process. It installs a `tracing` subscriber, unless there is one, and signal
    /// handlers, raises the limit of open files, and sets the umask to 077. As PID 1, it reaps
    /// orphaned processes.
    ///
    /// ```no_run
    /// fn main() -> std::process::ExitCode {
    ///     hearth::App::new("shop", "1.0.0").main()
    /// }
    /// ```
    #[must_use = "return the exit code from main"]
    pub fn main(self) -> ExitCode {
        main(self)
    }
}

fn main(app: App) -> ExitCode {
    let program = app.program;
    let print_error = |message: &str| exit::print_error(program.name, message);
    let fail_to_start = |config, reason: &str| {
        NodeLog { program: program.name, config, guard: None }.close_with_error(reason);
    };
    let action = match command_line::load(&program, std::env::args_os()) {
        Ok(action) => action,
        Err(error) => {
            let args = Vec::from_iter(std::env::args_os().skip(1));
            let config = early_log::find(program.name, &args, |name| std::env::var_os(name));
            fail_to_start(config, &error.to_string());
            return ExitCode::from(2);
        }
    };
    // Otherwise, each node of `dev` would report this, and `--check-config` would not.
    let is_store_only = matches!(&action, Action::Node(options) if options.is_store_only);
    if !is_store_only && let Err(error) = app.schema.validate() {
        let config = if let Action::Node(options) = action { Some(options.log) } else { None };
        fail_to_start(config, &error.to_string());
        return ExitCode::FAILURE;
    }
    let result = match action {
        Action::Print(text) => print(&text),
        #[cfg(feature = "completions")]
        Action::Completions { shell } => print(&command_line::completion_script(&program, shell)),
        #[cfg(feature = "completions")]
        Action::Man { directory } => command_line::write_man_pages(&program, &directory)
            .map(|()| ExitCode::SUCCESS)
            .with_context(|| format!("cannot write to {}", directory.display())),
        Action::CheckConfig(options, clients) => node::check::run(&options, app.jobs, &clients)
            .and_then(|found| {
                let warnings = found.iter().map(String::as_str).chain(options.warnings());
                warnings.for_each(|warning| print_error(&format!("warning: {warning}")));
                print("the configuration is valid\n")
            }),
        Action::Dev(options) => {
            run(dev::run(options, program.has_listener(), app.dev.unwrap_or(|_| Ok(()))))
        }
        Action::Bootstrap(options) => bootstrap(&options).and_then(|text| print(&text)),
        Action::Restore(options) => run(restore(options)).and_then(|text| print(&text)),
        Action::Recover(options) => run(recover(options)).and_then(|text| print(&text)),
        Action::Node(options) => runtime::new("application").map_err(Into::into).and_then(|it| {
            let result = run(run_node(app, *options, it.handle().clone()).map(Ok));
            it.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            result
        }),
    };
    result.unwrap_or_else(|error| {
        print_error(&format_error_chain(&error));
        ExitCode::FAILURE
    })
}

fn run<T>(task: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    anyhow::ensure!(
        Handle::try_current().is_err(),
        "App::main creates its own runtimes. Remove #[tokio::main], or use App::start"
    );
    restrict_new_files();
    let runtime = runtime::new("node")?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = task => result,
            never = reaper::reap() => match never {},
        }
    });
    // Dropping the runtime would wait for work that cannot be cancelled, such as loading the state.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    result
}

/// Makes data and logs accessible only to this user, regardless of the inherited umask.
fn restrict_new_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// How a node that had started has ended.
#[derive(Default)]
struct Ended {
    failure: Option<NodeError>,
    /// The disk is stalled, so dropping the runtime would block.
    is_store_open: bool,
}

/// Runs a node, and reports why it has failed. Returns success after SIGTERM or SIGINT.
async fn run_node(app: App, options: NodeOptions, application: Handle) -> ExitCode {
    let config = Some(options.log.clone());
    let mut log = NodeLog { program: app.program.name, config, guard: None };
    let ended = serve(app, options, application, &mut log.guard).await;
    let (error, is_store_open) = match ended {
        Ok(Ended { failure, is_store_open }) => (failure.map(anyhow::Error::from), is_store_open),
        Err(error) => (Some(error), false),
    };
    match &error {
        Some(error) => log.close_with_error(&format_error_chain(error)),
        None => drop(log),
    }
    if is_store_open {
        std::process::exit(1);
    }
    error.map_or(ExitCode::SUCCESS, |_| ExitCode::FAILURE)
}

/// Opens the log, and serves until a signal or a failure. A SIGINT during shutdown terminates the
/// process immediately.
async fn serve(
    app: App,
    mut options: NodeOptions,
    application: Handle,
    log_guard: &mut Option<LogGuard>,
) -> anyhow::Result<Ended> {
    // Install signal handlers first, so that these signals cannot kill a starting node, and because
    // PID 1 of a container loses any signal that arrives before it has a handler.
    ignore_harmless_signals()?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let trace_layer: Option<logs::TraceLayer> = match &options.traces {
        #[cfg(feature = "otlp")]
        Some(_) => Some(Box::new(crate::trace_layer())),
        _ => None,
    };
    let log_guard = log_guard.insert(logs::init(&options.log, trace_layer)?);
    descriptors::apply_budget(&mut options, descriptors::raise_limit())?;
    let registry = node::new_registry(&options)?;
    log_guard.register_metrics(&registry)?;
    if let Some(dir) = &options.log.dir {
        restrict_log_dir(dir, &options.log.file_prefix)?;
    }
    let host = Host {
        application,
        registry,
        recent_logs: log_guard.recent_logs(),
        hangup: Some(signal(SignalKind::hangup())?),
        notify: systemd::notify,
    };
    let serving = tokio::select! {
        serving = node::serve(app, options, host) => serving?,
        () = shutdown_signal(&mut interrupt, &mut terminate) => return Ok(Ended::default()),
    };
    let stopping = serving.run_until(shutdown_signal(&mut interrupt, &mut terminate)).await?;
    exit_on_interrupt();
    let failure = stopping.failure.clone();
    let closed = stopping.finish().await;
    if let Err(error) = &closed {
        tracing::error!(
            %error,
            "exiting without closing the store; the next start will recover from the log"
        );
    }
    Ok(Ended { failure, is_store_open: closed.is_err() })
}

/// Makes the log directory inaccessible to other users, unless it also contains other files, as
/// `/var/log` does.
fn restrict_log_dir(dir: &Path, prefix: &str) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        if !logs::is_log_file(&entry?.file_name().to_string_lossy(), prefix) {
            return Ok(());
        }
    }
    hearthdb_storage::disk::access::restrict_to_owner(dir)
}

/// Ignores signals that have no meaning here but terminate a process by default.
fn ignore_harmless_signals() -> io::Result<()> {
    let harmless = [
        // The terminal was closed, or an operator requested a reload.
        SignalKind::hangup(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
        // Exceeding the file size limit (`ulimit -f`) should fail the write, as a full disk does.
        SignalKind::from_raw(libc::SIGXFSZ),
    ];
    // Registering a handler disables the default action permanently.
    harmless.into_iter().try_for_each(|kind| signal(kind).map(drop))
}

/// Waits for SIGINT or SIGTERM.
async fn shutdown_signal(interrupt: &mut Signal, terminate: &mut Signal) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Makes SIGINT terminate the process immediately from now on, so that a second Ctrl-C aborts the
/// shutdown.
fn exit_on_interrupt() {
    extern "C" fn handle_sigint(_: libc::c_int) {
        #[allow(unsafe_code, reason = "a signal handler cannot use the safe ways to exit")]
        // SAFETY: `_exit` is async-signal-safe. No cleanup is needed, because acknowledged writes
        // are on disk.
        unsafe {
            libc::_exit(EXIT_INTERRUPTED)
        }
    }
    #[allow(unsafe_code, reason = "tokio cannot unregister a signal handler")]
    // SAFETY: `handle_sigint` may run at any time. It is used instead of the default action, which
    // the kernel does not apply to PID 1 of a container.
    unsafe {
        libc::signal(
            libc::SIGINT,
            handle_sigint as extern "C" fn(libc::c_int) as libc::sighandler_t,
        );
    }
}

/// Writes `text` to stdout. A broken pipe, as in `PROGRAM --help | head`, is not an error.
fn print(text: &str) -> anyhow::Result<ExitCode> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("standard output")
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}
