//! Runs the installed program `duckdb`, in a private directory.
//!
//! It reads statements from a pipe, and answers with CSV. Users' text reaches it only through
//! [`literal`] and [`identifier`], so its shell never sees a line that a user wrote. It can open no
//! file outside its directory, and loads no extension.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use hearthdb_model::terminal::escape_line;
use rustix::process::{Pid, Signal, getpriority_process, kill_process_group, setpriority_pgrp};
use serde::Deserialize;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::data::rows::file_failure;
use crate::import::csv::Dialect;
use crate::support::failure::Failure;

const INSTALL: &str = "hearth sql needs DuckDB 2.0 or later, as the program duckdb on PATH. Install it \
    with `pipx install duckdb-cli`, or from https://duckdb.org/install";
/// Each thread needs its own buffers within the memory limit.
const THREADS_MAX: usize = 4;
/// The default of `nice`.
const ADDED_NICENESS: i32 = 10;
const SETTINGS: &str = "\
    SET TimeZone = 'UTC';
    SET Calendar = 'gregorian';
    SET memory_limit = '1GiB';
    SET temp_directory = 'spill';
    SET enable_external_file_cache = false;
    SET enable_logging = false;
    SET autoinstall_known_extensions = false;
    SET autoload_known_extensions = false;
    SET allowed_directories = ['.'];
    SET allowed_paths = ['/dev/stdout'];
    SET enable_external_access = false;
    SET lock_configuration = true;";
/// The line that follows the output of each input.
const END: &str = r#"{"end":true}"#;
const OUT_OF_MEMORY_REMEDY: &str = "Select fewer or shorter values, free space in TMPDIR, or use --save \
    and run the query in duckdb itself";
const ERROR_FILE: &str = "stderr";
/// Waits until this process ends in any way, and then ends DuckDB and removes the directory.
const JANITOR: &str = r#"trap '' HUP INT TERM; read -r _; kill -TERM 0; command -p rm -rf -- "$1""#;

/// A database in memory that has only views.
pub(super) struct Duckdb {
    /// Absent before the first statement, and after one that failed or was cancelled.
    process: Option<Process>,
    /// The statements that create the views.
    views: Vec<String>,
    /// Leads the process group of `duckdb`, which may be a wrapper with a child.
    janitor: std::process::Child,
    directory: TempDir,
}

struct Process {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    /// Number of the views that it has.
    views: usize,
    group: Pid,
}

/// Returns an expression for `text`, which has no character of it.
pub(super) fn literal(text: &str) -> String {
    format!("decode(unhex('{}'))", hex::encode(text))
}

/// Quotes a name. A control character in it becomes its escape, such as `\n`.
pub(super) fn identifier(name: &str) -> String {
    format!("\"{}\"", escape_line(name).replace('"', "\"\""))
}

impl Duckdb {
    /// Creates the directory. The program starts with the first statement.
    pub(super) fn new() -> Result<Self, Failure> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("hearth-sql-").permissions(fs::Permissions::from_mode(0o700));
        let directory = builder.tempdir().map_err(file_failure)?;
        let janitor = std::process::Command::new("/bin/sh")
            .args(["-c", JANITOR, "sh"])
            .arg(directory.path())
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| Failure::file("run", Path::new("/bin/sh"), error))?;
        Ok(Self { process: None, views: Vec::new(), janitor, directory })
    }

    /// Returns the directory to which the paths in statements are relative.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn add_view(&mut self, name: &str, query: &str) {
        self.views.push(format!("CREATE VIEW {} AS {query};\n", identifier(name)));
    }

    pub(super) fn drop_views(&mut self) {
        self.process = None;
        self.views.clear();
    }

    /// Passes the text of `expressions` to `visit`, for each row of the clause `from`.
    pub(super) async fn select(
        &mut self,
        expressions: &[impl AsRef<str>],
        from: &str,
        visit: impl FnMut(Vec<Option<String>>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let texts = expressions.iter().enumerate();
        let texts = texts.map(|(at, it)| format!("CAST({} AS VARCHAR) AS c{at}", it.as_ref()));
        let texts = Vec::from_iter(texts).join(", ");
        // The shell keeps all rows that it has printed, beyond the memory limit. `COPY` streams them,
        // but its threads buffer their parts without bound. Numbering the rows makes it use only one.
        let statement = format!(
            "COPY (SELECT row_number() OVER (), {texts} FROM {from}) TO '/dev/stdout'
            (FORMAT csv, HEADER false, FORCE_QUOTE *, USE_TMP_FILE false);"
        );
        self.run(&statement, visit).await
    }

    /// Runs statements that have no result.
    pub(super) async fn execute(&mut self, statements: &str) -> Result<(), Failure> {
        self.run(statements, |_| Ok(())).await
    }

    /// Lets the program end by itself. Killing a wrapper would leave its child for `init` to reap,
    /// which many containers lack.
    pub(super) async fn close(mut self) -> Result<(), Failure> {
        if let Some(process) = &mut self.process {
            process.stdin.write_all(b".quit\n").await.map_err(pipe_failure)?;
            process.child.wait().await.map_err(pipe_failure)?;
        }
        Ok(())
    }

    /// If this fails or is dropped, so is the process, which ends the query.
    async fn run(
        &mut self,
        statements: &str,
        mut visit: impl FnMut(Vec<Option<String>>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut process, mut input) = match self.process.take() {
            Some(process) => (process, String::new()),
            None => (self.start()?, preamble()),
        };
        input.extend(self.views[process.views..].iter().map(String::as_str));
        process.views = self.views.len();
        input.extend([statements, "\nSELECT true AS \"end\";\n"]);
        match process.stdin.write_all(input.as_bytes()).await {
            // It has ended, and its message says why.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            result => result.map_err(pipe_failure)?,
        }
        while let Some(record) = read_record(&mut process.stdout).await.map_err(pipe_failure)? {
            match record.as_str() {
                END => {
                    self.process = Some(process);
                    return Ok(());
                }
                // A `SELECT` without rows prints an empty line.
                "" => {}
                row => visit(split_row(row)?)?,
            }
        }
        let status = process.child.wait().await.map_err(pipe_failure)?;
        let stderr = fs::read(self.directory().join(ERROR_FILE)).map_err(file_failure)?;
        Err(Failure::Failed(describe_exit(status, &String::from_utf8_lossy(&stderr))))
    }

    fn start(&self) -> Result<Process, Failure> {
        let group = Pid::from_child(&self.janitor);
        let mut child = Command::new("duckdb")
            .args(["-init", "/dev/null", "-batch", "-bail", "-jsonlines"])
            .env("DUCKDB_AGENT_MODE", "0")
            .current_dir(self.directory())
            .process_group(group.as_raw_pid())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(self.directory().join(ERROR_FILE)).map_err(file_failure)?)
            .spawn()
            .map_err(|error| Failure::Failed(format!("cannot run duckdb: {error}. {INSTALL}")))?;
        // On the machine of a node, a query must not take the cores from requests.
        getpriority_process(None)
            .and_then(|niceness| setpriority_pgrp(Some(group), niceness + ADDED_NICENESS))
            .map_err(|error| Failure::Failed(format!("cannot lower duckdb's priority: {error}")))?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(pipe_failure(io::Error::from(ErrorKind::NotConnected)));
        };
        Ok(Process { child, stdin, stdout: BufReader::new(stdout), views: 0, group })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails only if the whole group has ended. The janitor ignores the signal.
        let _ = kill_process_group(self.group, Signal::TERM);
    }
}

impl Drop for Duckdb {
    fn drop(&mut self) {
        self.process = None;
        // This closes its stdin. If it has failed, `directory` still removes itself.
        let _ = self.janitor.wait();
    }
}

/// Returns the first statements of a process.
fn preamble() -> String {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    format!(
        "SET errors_as_json = true;
        SELECT error('duckdb is ' || version() || ', but ' || {}) WHERE version() SIMILAR TO 'v[01][.].*';
        SET threads = {threads};
        {SETTINGS}\n",
        literal(INSTALL)
    )
}

/// Returns the next record without its line end, or `None` if the output ends first.
async fn read_record(stdout: &mut BufReader<ChildStdout>) -> io::Result<Option<String>> {
    let mut record = Vec::new();
    let mut is_quoted = false;
    loop {
        let start = record.len();
        stdout.read_until(b'\n', &mut record).await?;
        let Some(line) = record[start..].strip_suffix(b"\n") else { return Ok(None) };
        is_quoted ^= line.iter().filter(|byte| **byte == b'"').count() % 2 == 1;
        if !is_quoted {
            record.pop();
            return String::from_utf8(record).map(Some).map_err(io::Error::other);
        }
    }
}

/// Returns the cells that follow the row's number. Only a null has no quotes.
fn split_row(record: &str) -> Result<Vec<Option<String>>, Failure> {
    let cells = Dialect { separator: ',', is_padded: false }.split(record).map_err(pipe_failure)?;
    Ok(cells.into_iter().skip(1).map(|it| it.is_quoted.then(|| it.text.into_owned())).collect())
}

/// Returns the reason why the program has ended.
fn describe_exit(status: ExitStatus, stderr: &str) -> String {
    // A wrapper, such as that of pipx, turns a signal into an exit code.
    let signal = status.signal().or(status.code().map(|code| code - 128));
    match stderr.lines().find_map(error_message) {
        Some(message) => message,
        None if signal == Some(Signal::KILL.as_raw()) => format!(
            "duckdb was killed, as by a kernel that is out of memory. {OUT_OF_MEMORY_REMEDY}"
        ),
        None => format!("duckdb ended with {status}. {}", stderr.trim()),
    }
}

fn pipe_failure(error: impl std::fmt::Display) -> Failure {
    Failure::Failed(format!("cannot communicate with duckdb: {error}. {INSTALL}"))
}

/// Returns the message, if `line` is an error.
fn error_message(line: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Exception {
        exception_type: String,
        exception_message: String,
    }
    let Exception { exception_type, exception_message } = serde_json::from_str(line).ok()?;
    // A list of candidates or of settings may follow, with an indent or after an empty line.
    let lines = exception_message.lines().take_while(|it| !it.is_empty() && !it.starts_with('\t'));
    let message = Vec::from_iter(lines).join(" ");
    Some(match exception_type.as_str() {
        "Out of Memory" => format!("duckdb ran out of memory: {message}. {OUT_OF_MEMORY_REMEDY}"),
        _ => message,
    })
}
