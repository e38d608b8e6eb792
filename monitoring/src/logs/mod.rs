//! The process log, which writes `tracing` events to standard output and to daily files.
//!
//! Each event is filtered and captured once, then rendered for each output. Lines pass through a
//! bounded queue to one writer thread per output. Records from the `log` crate, which sled uses,
//! are included. The most recent lines are also kept in memory (see [`recent`]).

mod dropped;
mod fields;
mod files;
mod line;
pub mod recent;
mod shareable;
mod subscriber;
mod writer;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fmt, panic, thread};

use dropped::{DropCounters, DroppedLinesCollector};
pub use fields::FIELD_BYTES_MAX;
use files::DailyFiles;
pub use files::is_log_file;
use http::HeaderValue;
use prometheus::Registry;
use recent::{RecentLogLimits, RecentLogs};
use subscriber::{LogLayer, LoggedOrTraced, REQUEST_ID, Sink};
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Instrument, Span};
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use writer::BatchWriter;

use crate::traces;

/// Maximum time that dropping a [`LogGuard`] waits for the outputs. `tracing-appender` itself waits
/// 1.1 s for each.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The logging configuration.
#[derive(Debug, Clone)]
pub struct LogConfig {
    /// `log.level`: a single level (`info`) or per-target levels (`info,hearthdb_raft=debug`), in the
    /// syntax of [`Targets`] without field filters.
    pub level: String,
    /// `log.format`: the format of standard output. Files are always JSON.
    pub format: LogFormat,
    /// `log.dir`: the directory for the daily files `PREFIX.<date>.log`, named by UTC date. It is
    /// created if missing. If unset, no files are written.
    pub dir: Option<PathBuf>,
    /// The first part of the names of those files: the application's name.
    pub file_prefix: String,
    /// `log.files_max`: maximum number of daily files to keep, including today's. At least 2.
    pub files_max: usize,
    /// Maximum number of lines queued per output before lines are dropped. At least 1.
    pub lines_max: usize,
    /// Limits of the in-memory log buffer.
    pub recent_limits: RecentLogLimits,
    /// The node's name, which is included in every line.
    pub node: String,
    /// Whether the text format uses ANSI colours, for terminals.
    pub colour: bool,
}

/// The format of log lines on standard output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// `timestamp LEVEL node target: message name=value …`
    Text,
    /// One flat JSON object per line, with `timestamp`, `level`, `target`, `node`, `message`, and
    /// the fields of the event and its enclosing spans. A field named like one of the first four is
    /// written as `field_<name>`.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("must be text or json".to_owned()),
        }
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// An error from setting up the log. The message starts with the setting to correct.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// `log.level` is invalid, or would silently suppress almost all output.
    #[error("log.level: {level:?}: {reason}")]
    InvalidLevel {
        /// The configured value.
        level: String,
        /// The reason that the value is invalid.
        reason: String,
    },
    /// `log.files_max` is less than 2.
    #[error("log.files_max: {0} is too low. Set it to at least 2")]
    FilesMaxTooLow(usize),
    /// `log.dir` cannot be created or written to.
    #[error("log.dir: {path}: {source}", path = path.display())]
    Dir {
        /// The configured directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Standard output cannot be duplicated.
    #[error("standard output: {0}")]
    Stdout(#[source] io::Error),
}

/// The layer that exports traces. It must have the filter [`traces::SpanFilter`].
pub type TraceLayer = Box<dyn Layer<tracing_subscriber::Registry> + Send + Sync>;

/// Whether [`init`] has installed its subscriber.
static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

/// Sets up the process log, including the logging of panics. Call it once, before other threads
/// log. If the process already has a subscriber, that stays, and the arguments have no effect.
///
/// Keep the guard until the process exits. Dropping it flushes the queues, and lines logged
/// afterwards are lost.
pub fn init(config: &LogConfig, trace_layer: Option<TraceLayer>) -> Result<LogGuard, LogError> {
    // Use a duplicate descriptor instead of `io::stdout()`. If a full pipe blocked the writer
    // thread while it held the stdout lock, every other thread that prints would block too.
    let stdout = io::stdout().as_fd().try_clone_to_owned().map_err(LogError::Stdout)?;
    let (dispatch, guard) = build_subscriber(config, trace_layer, File::from(stdout))?;
    // This also fails, after installing the subscriber, if the `log` crate already has a logger.
    if dispatch.try_init().is_ok() || tracing::dispatcher::get_default(Dispatch::is::<LogLayer>) {
        IS_INSTALLED.store(true, Ordering::Relaxed);
        log_panics();
    } else {
        tracing::warn!(
            "the program has its own tracing subscriber, so the log settings have no effect and \
             `hearth logs` shows nothing. Enable the target audit at info to keep the audit log"
        );
    }
    Ok(guard)
}

/// Adds the field `request_id` to the lines that `future` logs.
pub fn with_request_id<F: Future>(id: HeaderValue, future: F) -> impl Future<Output = F::Output> {
    // A span allocates even if nothing is logged, so only other subscribers get one.
    let span = match IS_INSTALLED.load(Ordering::Relaxed) {
        true => Span::none(),
        false => tracing::error_span!(target: "hearth", "request", request_id = id.to_str().ok()),
    };
    REQUEST_ID.scope(id, future.instrument(span))
}

/// Returns the ID of the enclosing [`with_request_id`].
pub fn current_request_id() -> Option<HeaderValue> {
    REQUEST_ID.try_with(HeaderValue::clone).ok()
}

/// Logs each panic as one line. The default hook still prints its multi-line report to standard
/// error, which works even if the process aborts before the log is flushed.
fn log_panics() {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let message = panic.payload_as_str().unwrap_or("no message");
        let location = panic.location().map(ToString::to_string);
        let thread = thread::current();
        tracing::error!(location, thread = thread.name(), "panicked: {message}");
        default_hook(panic);
    }));
}

/// Builds the subscriber and its guard without installing it as the process log.
fn build_subscriber(
    config: &LogConfig,
    trace_layer: Option<TraceLayer>,
    stdout: impl Write + Send + 'static,
) -> Result<(Dispatch, LogGuard), LogError> {
    let level = &config.level;
    let filter = parse_filter(level)
        .map_err(|reason| LogError::InvalidLevel { level: level.clone(), reason })?;
    let recent = Arc::new(RecentLogs::new(config.recent_limits));
    let mut guard =
        LogGuard { workers: Vec::new(), drop_counters: Vec::new(), recent: Arc::clone(&recent) };
    let queue = guard.add_output("stdout", config.lines_max, stdout);
    let mut sinks = vec![match config.format {
        LogFormat::Json => Sink::Json(queue),
        LogFormat::Text => Sink::Text { queue, colour: config.colour },
    }];
    if let Some(dir) = &config.dir {
        if config.files_max < 2 {
            return Err(LogError::FilesMaxTooLow(config.files_max));
        }
        let files = DailyFiles::open(dir, &config.file_prefix, config.files_max)
            .map_err(|source| LogError::Dir { path: dir.clone(), source })?;
        sinks.push(Sink::Json(guard.add_output("file", config.lines_max, files)));
    }
    let layer = LogLayer { node: config.node.clone(), sinks, recent };
    let registry = tracing_subscriber::registry();
    let dispatch = match trace_layer {
        None => Dispatch::new(registry.with(filter).with(layer)),
        Some(trace_layer) => {
            // A line has the same fields whether or not its request is traced.
            let filter = filter.with_target(traces::TARGET, LevelFilter::OFF);
            let layer = layer.with_filter(filter.clone());
            Dispatch::new(registry.with(trace_layer).with(layer).with(LoggedOrTraced(filter)))
        }
    };
    Ok((dispatch, guard))
}

/// Validates a value of `log.level`, and returns the reason if it is invalid.
pub fn check_level(level: &str) -> Result<(), String> {
    parse_filter(level).map(drop)
}

/// Parses `log.level`.
///
/// [`Targets`] treats a bare word as a target to log at every level, so a typo such as `inof` would
/// disable all other output. Here, a directive without `=` must be a level.
fn parse_filter(level: &str) -> Result<Targets, String> {
    // `Targets` does not accept spaces after commas.
    let directives: Vec<&str> = level.split(',').map(str::trim).collect();
    for directive in &directives {
        let bare = !directive.contains('=');
        if directive.is_empty() || (bare && directive.parse::<LevelFilter>().is_err()) {
            return Err(format!(
                "{directive:?} is not a level (off, error, warn, info, debug, trace). To set the \
                 level of a target, use target=level"
            ));
        }
        if directive.contains(['[', ']', '{', '}']) {
            return Err(format!(
                "{directive:?}: span and field filters are not supported. Use target=level"
            ));
        }
    }
    directives.join(",").parse().map_err(|error: ParseError| error.to_string())
}

/// A guard that keeps the writer threads alive, flushes the queues when dropped, and counts dropped
/// lines.
#[must_use = "dropping the guard stops logging"]
#[derive(Debug)]
pub struct LogGuard {
    /// One worker per output.
    workers: Vec<WorkerGuard>,
    /// One counter per output.
    drop_counters: Vec<DropCounters>,
    recent: Arc<RecentLogs>,
}

impl LogGuard {
    /// Spawns the thread that writes to `output`, and returns its queue.
    fn add_output(
        &mut self,
        name: &'static str,
        lines_max: usize,
        output: impl Write + Send + 'static,
    ) -> NonBlocking {
        let failed = Arc::new(AtomicU64::new(0));
        let (queue, worker) = NonBlockingBuilder::default()
            .lossy(true)
            .buffered_lines_limit(lines_max)
            .thread_name(&format!("log-{name}"))
            .finish(BatchWriter::new(output, name, failed.clone()));
        self.workers.push(worker);
        self.drop_counters.push(DropCounters {
            output: name,
            queue_full: queue.error_counter(),
            write_failed: failed,
        });
        queue
    }

    /// Registers the log's metrics.
    ///
    /// - `hearth_log_lines_dropped_total{output="stdout"|"file"}` counts lines that did not fit in
    ///   the queue or could not be written. A partially written batch counts in full.
    /// - `hearth_log_recent_dropped_total` counts lines evicted from the in-memory buffer.
    pub fn register_metrics(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        self.recent.register(registry)?;
        registry.register(Box::new(DroppedLinesCollector::new(self.drop_counters.clone())?))
    }

    /// Returns the in-memory buffer of recent lines.
    pub fn recent_logs(&self) -> Arc<RecentLogs> {
        Arc::clone(&self.recent)
    }
}

impl Drop for LogGuard {
    /// Flushes the queues, waiting for at most 3 s.
    ///
    /// The flush runs on a separate thread, because the worker guards print to standard output if a
    /// queue stays full, and that blocks forever on a pipe that has no reader.
    fn drop(&mut self) {
        let workers = std::mem::take(&mut self.workers);
        let (done, wait) = mpsc::channel();
        let flush = thread::Builder::new().name("log-flush".to_owned()).spawn(move || {
            drop(workers);
            let _ = done.send(());
        });
        // If the thread could not be spawned, its closure and the guards have already been dropped.
        if flush.is_ok() {
            let _ = wait.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests;
