//! Reports why a node exits with an error: in its log, on standard error and to systemd.

use std::io::{self, IsTerminal, Write};

use hearthdb_model::terminal::escape_lines;
use hearthdb_monitoring::logs::{self, LogConfig, LogFormat, LogGuard};
use rustix::fs::fstat;
use tracing::Level;

use crate::process::{restrict_new_files, systemd};

/// Prints `message` to standard error.
pub(super) fn print_error(program: &str, message: &str) {
    // If stderr is closed, there is nowhere to report the failure.
    let _ = writeln!(io::stderr(), "{program}: {}", escape_lines(message));
}

/// The log of a node, which stays open until the reason for its exit is known.
pub(super) struct NodeLog {
    pub(super) program: &'static str,
    /// `None` if the settings are not known, or the command is not to run a node.
    pub(super) config: Option<LogConfig>,
    /// `None` until the log is open.
    pub(super) guard: Option<LogGuard>,
}

impl NodeLog {
    /// Reports `reason`, and closes the log.
    pub(super) fn close_with_error(self, reason: &str) {
        let Self { program, config, guard } = self;
        let Some(config) = config else { return print_error(program, reason) };
        let guard = guard.or_else(|| {
            restrict_new_files();
            // `log.dir` may be the reason. If standard output is, standard error remains.
            let without_dir = || logs::init(&LogConfig { dir: None, ..config.clone() }, None);
            logs::init(&config, None).or_else(|_| without_dir()).ok()
        });
        let is_logged = guard.is_some() && tracing::enabled!(Level::ERROR);
        tracing::error!("exiting: {reason}");
        systemd::notify(&format!("STATUS={}", reason.replace('\n', " ")));
        drop(guard);
        // A plain line would break a stream of JSON, and on a terminal it would repeat the last one.
        let is_redundant = config.format == LogFormat::Json || io::stderr().is_terminal();
        if !(is_logged && is_redundant && is_stderr_stdout()) {
            print_error(program, reason);
        }
    }
}

/// Returns whether standard error and standard output are one file, as under systemd or `2>&1`.
fn is_stderr_stdout() -> bool {
    match (fstat(io::stdout()), fstat(io::stderr())) {
        (Ok(stdout), Ok(stderr)) => {
            (stdout.st_dev, stdout.st_ino) == (stderr.st_dev, stderr.st_ino)
        }
        _ => false,
    }
}
