//! Tests with real programs, mostly shell scripts. They poll for conditions with a timeout instead
//! of sleeping.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use hearthdb_sys::is_running;
use rustix::process::{Pid, test_kill_process};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::*;
use crate::pool::{PoolConfig, ResultSource};

/// Timeout for a condition to become true, far longer than normally needed.
const TIMEOUT: Duration = Duration::from_secs(60);

fn config(program: impl Into<PathBuf>, args: &[&str]) -> LocalProgramConfig {
    LocalProgramConfig {
        program: program.into(),
        args: args.iter().map(|arg| (*arg).to_owned()).collect(),
        env: Vec::new(),
        working_dir: "/".into(),
        timeout: TIMEOUT,
        running_max: 4,
        queue_max: 4,
        queue_wait_max: TIMEOUT,
        body_bytes_max: 1 << 20,
        buffer_bytes_max: 2 << 20,
        memory_bytes_max: 1 << 30,
        files_max: 256,
        file_bytes_max: 1 << 20,
        pool: PoolConfig::OFF,
    }
}

/// Returns a configuration that runs `script` in a shell.
fn shell(script: &str) -> LocalProgramConfig {
    config("/bin/sh", &["-c", script])
}

/// Serves a request without input.
async fn request(program: &LocalProgram) -> Result<ComputeResult<u8>, LocalProgramError> {
    if let Some(result) = program.take_precomputed() {
        return Ok(result);
    }
    let turn = match program.try_turn() {
        Some(turn) => turn,
        None => program.wait_for_turn().await?,
    };
    Ok(ComputeResult::live(turn.run("test".to_owned(), None).await?.status))
}

/// The program under test and its metrics.
struct Fixture {
    program: LocalProgram,
    registry: Registry,
}

impl Fixture {
    fn new(config: LocalProgramConfig) -> Self {
        let registry = Registry::new();
        let metrics = ComputeMetrics::register(&registry).unwrap();
        Self { program: LocalProgram::new(config, &registry, &metrics).unwrap(), registry }
    }

    async fn run_with_source(&self) -> Result<ComputeResult<u8>, LocalProgramError> {
        tokio::time::timeout(TIMEOUT, request(&self.program)).await.expect("the run timed out")
    }

    async fn run(&self) -> Result<u8, LocalProgramError> {
        self.run_with_source().await.map(|result| result.value)
    }

    async fn run_with_input(&self, bytes: &[u8]) -> Result<RunResult, LocalProgramError> {
        let mut input = self.program.input_buffer();
        input.push(bytes)?;
        self.program.wait_for_turn().await?.run("test".to_owned(), Some(input)).await
    }

    /// Starts a request in its own task.
    fn spawn_run(&self) -> JoinHandle<Result<ComputeResult<u8>, LocalProgramError>> {
        let program = self.program.clone();
        tokio::spawn(async move { request(&program).await })
    }

    /// Returns the value of a metric, named as in the Prometheus text format.
    fn metric(&self, name: &str) -> u64 {
        let text = hearthdb_monitoring::registry::encode(&self.registry).unwrap();
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("{name} in {text}")).parse().unwrap()
    }

    fn exit_count(&self, outcome: &str) -> u64 {
        self.metric(&format!("hearth_local_program_exits_total{{outcome=\"{outcome}\"}}"))
    }

    async fn wait_idle(&self) {
        wait_until("nothing runs", || self.metric("hearth_local_program_running") == 0).await;
    }
}

/// Runs a program once.
async fn run(config: LocalProgramConfig) -> Result<u8, LocalProgramError> {
    Fixture::new(config).run().await
}

/// Polls every few milliseconds until `condition` holds.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Waits until a script has completely written a PID to `file`, and returns it.
async fn wait_for_pid(file: &Path) -> Pid {
    let pid =
        || fs::read_to_string(file).ok()?.strip_suffix('\n')?.parse().ok().and_then(Pid::from_raw);
    wait_until("the script writes its process id", || pid().is_some()).await;
    pid().unwrap()
}

/// Returns whether the process exists, even as a zombie.
fn exists(pid: Pid) -> bool {
    test_kill_process(pid).is_ok()
}

/// A script with a background child, which holds stdout open and would live for minutes.
struct ForkingScript(TempDir);

impl ForkingScript {
    /// Returns the script, which runs `then` after it has forked, and its configuration.
    fn new(then: &str) -> (Self, LocalProgramConfig) {
        let dir = tempfile::tempdir().unwrap();
        let config = LocalProgramConfig {
            working_dir: dir.path().into(),
            ..shell(&format!("/bin/sleep 300 & echo $! > child; echo $$ > leader; {then}"))
        };
        (Self(dir), config)
    }

    /// Waits until the script has forked, and returns its PID and its child's.
    async fn pids(&self) -> (Pid, Pid) {
        let pid = async |name| wait_for_pid(&self.0.path().join(name)).await;
        (pid("leader").await, pid("child").await)
    }
}

async fn wait_until_dead(leader: Pid, child: Pid) {
    wait_until("the program is reaped", || !exists(leader)).await;
    wait_until("the forked process is dead", || !is_running(child)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn returns_every_exit_status() {
    let statuses: Vec<u8> = (0..=u8::MAX).collect();
    futures_util::future::join_all(statuses.chunks(16).map(assert_statuses_are_returned)).await;
}

async fn assert_statuses_are_returned(statuses: &[u8]) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("status");
    let fixture = Fixture::new(shell(&format!("read status < {}; exit $status", file.display())));
    for &status in statuses {
        fs::write(&file, format!("{status}\n")).unwrap();
        assert_eq!(fixture.run().await.unwrap(), status);
    }
    assert_eq!(fixture.exit_count("ok"), statuses.len() as u64);
    fixture.wait_idle().await;
}

#[tokio::test]
async fn classifies_spawn_errors() {
    let dir = tempfile::tempdir().unwrap();
    let script = |name: &str, text: &str, mode| {
        let path = dir.path().join(name);
        // If this process opened the file for writing, another test's child could inherit the
        // descriptor and make exec fail with ETXTBSY.
        let mut write = std::process::Command::new("/bin/sh");
        assert!(
            write
                .args(["-c", r#"printf %s "$0" > "$1""#, text])
                .arg(&path)
                .status()
                .unwrap()
                .success()
        );
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path
    };
    use LocalProgramError::{ExecutableNotFound, NotExecutable, WorkingDirInaccessible};
    let absent = dir.path().join("absent");
    let error = run(config(&absent, &[])).await.unwrap_err();
    assert_matches!(&error, ExecutableNotFound { path, .. } if *path == absent, "{error}");
    assert!(
        error.to_string().starts_with(&format!("{} does not exist", absent.display())),
        "{error}"
    );

    let error = run(config(script("a", "#!/no/such/shell\n", 0o755), &[])).await.unwrap_err();
    assert_matches!(error, ExecutableNotFound { .. }, "{error}");
    let mut not_executable = vec![script("b", "#!/bin/sh\n", 0o644), dir.path().into()];
    // A file without a shebang is not run as a script, except on macOS, where `execvp` falls back
    // to a shell.
    if cfg!(target_os = "linux") {
        not_executable.push(script("c", "exit 7\n", 0o755));
    }
    for program in not_executable {
        let error = run(config(program, &[])).await.unwrap_err();
        assert_matches!(error, NotExecutable { .. }, "{error}");
    }

    let bad_dir =
        Fixture::new(LocalProgramConfig { working_dir: absent.clone(), ..shell("exit 0") });
    let error = bad_dir.run().await.unwrap_err();
    assert_matches!(&error, WorkingDirInaccessible { path, .. } if *path == absent, "{error}");
    assert_eq!(bad_dir.exit_count("spawn_error"), 1);
    bad_dir.wait_idle().await;
}

#[test]
fn concurrent_programs_get_a_lower_priority() {
    let by_requests = [1, 2, 3, 8, 16, 256].map(|requests| runs::request_niceness(requests, 2));
    assert_eq!(by_requests, [0, 0, 3, 6, 9, 9]);
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn program_gets_only_configured_environment() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let script = format!(
        "{{ /usr/bin/tr '\\0' '\\n' < /proc/$$/environ; echo \"args $# $1 $2\"; /bin/pwd; \
         /usr/bin/cut -d' ' -f5,19,41 /proc/$$/stat; echo $$; }} > {}",
        out.display()
    );
    let own_stat = fs::read_to_string("/proc/self/stat").unwrap();
    let nice: i32 = own_stat.split(' ').nth(18).unwrap().parse().unwrap();
    let mut config = shell(&script);
    config.args.extend(["sh".to_owned(), "$HOME".to_owned(), "; exit 9".to_owned()]);
    for env in [vec![], vec![("A".to_owned(), "b c".to_owned())]] {
        let environment = if env.is_empty() { "" } else { "A=b c\n" };
        let fixture = Fixture::new(LocalProgramConfig {
            env,
            working_dir: dir.path().into(),
            ..config.clone()
        });
        assert_eq!(fixture.run().await.unwrap(), 0);
        let actual = fs::read_to_string(&out).unwrap();
        let pid = actual.lines().last().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        // The program leads its own process group.
        let expected = format!(
            "{environment}args 2 $HOME ; exit 9\n{dir}\n{pid} {nice} {policy}\n{pid}\n",
            dir = dir.display(),
            policy = libc::SCHED_OTHER,
        );
        assert_eq!(actual, expected);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn no_descriptor_is_inherited() {
    use std::os::fd::AsFd;
    let _file = fs::File::open("/").unwrap();
    let _pair = std::os::unix::net::UnixStream::pair().unwrap();
    // Simulate a descriptor inherited from the parent process without close-on-exec.
    let _leak = rustix::io::dup(fs::File::open("/").unwrap().as_fd()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    // The glob also matches the descriptor the shell uses to list the directory, which is closed by
    // the time readlink runs.
    let script = format!("exec > {}; /bin/readlink /proc/$$/fd/*; exit 0", out.display());
    assert_eq!(run(shell(&script)).await.unwrap(), 0);
    let listing = fs::read_to_string(&out).unwrap();
    let mut targets: Vec<&str> = listing.lines().collect();
    targets.sort_unstable();
    let [input, output, pipe] = targets.as_slice() else { panic!("{listing}") };
    assert_eq!((*input, Path::new(output)), ("/dev/null", out.as_path()));
    assert!(pipe.starts_with("pipe:"), "{listing}");
}

#[cfg(feature = "simulation")]
#[tokio::test]
async fn simulated_timeout_kills_program_and_children() {
    let (script, config) = ForkingScript::new("wait");
    let timeout = Duration::from_secs(3600);
    let fixture = Fixture::new(LocalProgramConfig { timeout, ..config });
    let run = tokio::time::timeout(timeout + TIMEOUT, request(&fixture.program));
    let (result, (leader, child)) = tokio::join!(run, async {
        let pids = script.pids().await;
        assert!(is_running(pids.0) && is_running(pids.1));
        // The timeout expires only after the script has forked, however long that took.
        tokio::time::pause();
        tokio::time::advance(timeout).await;
        tokio::time::resume();
        pids
    });
    let error = result.unwrap().unwrap_err();
    assert_matches!(error, LocalProgramError::Timeout { after } if after == timeout, "{error}");
    wait_until_dead(leader, child).await;
    assert_eq!(fixture.exit_count("timeout"), 1);
    fixture.wait_idle().await;
}

#[tokio::test]
async fn leftover_process_is_killed_without_delaying_response() {
    let (script, config) = ForkingScript::new("exit 42");
    let fixture = Fixture::new(config);
    assert_eq!(fixture.run().await.unwrap(), 42);
    let (leader, child) = script.pids().await;
    assert!(!exists(leader));
    wait_until("the forked process is dead", || !is_running(child)).await;
}

#[tokio::test]
async fn shutdown_sends_sigterm_and_then_sigkill() {
    // The shell exits at SIGTERM. One child takes its time to clean up, and the other ignores it.
    let children = "(trap '/bin/sleep 0.1; echo > cleaned; exit' TERM; echo > ready; \
        /bin/sleep 300 & wait) & /bin/sh -c 'trap \"\" TERM; echo $$ > deaf; exec /bin/sleep 300' & wait";
    let (script, config) = ForkingScript::new(children);
    let fixture = Fixture::new(config);
    let caller = fixture.spawn_run();
    let deaf = wait_for_pid(&script.0.path().join("deaf")).await;
    wait_until("the trap is set", || script.0.path().join("ready").exists()).await;
    fixture.program.shut_down().await;
    assert_eq!(fixture.metric("hearth_local_program_running"), 0);
    assert!(script.0.path().join("cleaned").exists());
    wait_until("the other child is dead", || !is_running(deaf)).await;
    assert_matches!(caller.await.unwrap(), Err(LocalProgramError::Interrupted));
    assert_matches!(fixture.run().await, Err(LocalProgramError::Stopping));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: oom_score_adj")]
async fn kernel_prefers_the_program_and_its_first_child_to_this_process() {
    let score = |pid: &str| fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap();
    let own = score("self");
    let (script, config) = ForkingScript::new("wait");
    let fixture = Fixture::new(config);
    let _caller = fixture.spawn_run();
    for pid in <[Pid; 2]>::from(script.pids().await) {
        wait_until("it is marked", || score(&pid.as_raw_pid().to_string()) == "1000\n").await;
    }
    assert_eq!(score("self"), own);
    fixture.program.shut_down().await;
}

#[tokio::test]
async fn output_includes_what_a_child_writes_after_the_exit() {
    let fixture = Fixture::new(shell("echo early; (/bin/sleep 0.1; echo late) & exit 4"));
    // The program reads none of its input.
    let result = fixture.run_with_input(&vec![0; 1 << 20]).await.unwrap();
    assert_eq!((result.status, result.output.unwrap().as_ref()), (4, &b"early\nlate\n"[..]));
}

#[tokio::test]
async fn inputs_and_outputs_share_bounded_memory() {
    let fixture = Fixture::new(shell("read bytes; exec /usr/bin/head -c $bytes /dev/zero"));
    let error = fixture.run_with_input(b"1048577\n").await.unwrap_err();
    assert_matches!(error, LocalProgramError::OutputLimit { bytes_max: 1_048_576 });
    let unread = fixture.run_with_input(b"1048576\n").await.unwrap();
    let error = fixture.run_with_input(b"1\n").await.unwrap_err();
    assert_matches!(error, LocalProgramError::InputMemory { .. });
    drop(unread);
    assert_eq!(fixture.run_with_input(b"1\n").await.unwrap().output.unwrap().as_ref(), [0]);
}

#[tokio::test]
async fn queue_refuses_at_once_a_request_whose_turn_would_come_too_late() {
    let config = LocalProgramConfig { running_max: 1, queue_max: 100, ..shell("") };
    let queue = RunQueue::new(&config);
    let running = queue.try_acquire().unwrap();
    let mut requests = Vec::from_iter((0..5).map(|_| Box::pin(queue.acquire())));
    assert!(requests.iter_mut().all(|request| request.now_or_never().is_none()));
    // The first run time shows that only two can start within the limit.
    queue.record_run(TIMEOUT * 3 / 4);
    assert_matches!(
        queue.acquire().now_or_never(),
        Some(Err(LocalProgramError::Overloaded { .. }))
    );
    while requests.len() > 2 {
        assert_matches!(requests.pop().unwrap().await, Err(LocalProgramError::Overloaded { .. }));
    }
    drop(running);
    for request in requests {
        assert!(request.await.is_ok());
    }
}

#[tokio::test]
async fn queue_refuses_a_request_that_has_waited_for_the_limit() {
    let queue_wait_max = Duration::from_millis(10);
    let queue = RunQueue::new(&LocalProgramConfig { running_max: 1, queue_wait_max, ..shell("") });
    let _running = queue.try_acquire().unwrap();
    let error = queue.acquire().await.unwrap_err().to_string();
    assert!(error.contains("raise compute.local_program_running_max"), "{error}");
}

#[test]
fn runtime_shutdown_kills_and_reaps() {
    let (script, config) = ForkingScript::new("wait");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (leader, child) = runtime.block_on(async {
        Fixture::new(config).spawn_run();
        script.pids().await
    });
    drop(runtime);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // The thread that started the program may not have handed it to the runtime yet.
    runtime.block_on(wait_until_dead(leader, child));
}

#[tokio::test]
async fn output_is_read_and_discarded() {
    // Write far more than the pipe capacity and the retained size, on both streams.
    let script = "/usr/bin/head -c 300000 /dev/zero; /usr/bin/head -c 300000 /dev/zero >&2; exit 3";
    assert_eq!(run(shell(script)).await.unwrap(), 3);
}

#[tokio::test]
async fn kills_program_that_exceeds_output_limit() {
    let fixture = Fixture::new(shell("exec /bin/cat /dev/zero >&2"));
    let error = fixture.run().await.unwrap_err();
    assert_matches!(error, LocalProgramError::ErrorOutputLimit { .. }, "{error}");
    fixture.wait_idle().await;
    assert_eq!(fixture.exit_count("flood"), 1);
}

#[tokio::test]
async fn waits_for_program_that_closes_its_output() {
    let script = "exec >&- 2>&-; read line < /etc/passwd; exit 5";
    assert_eq!(run(shell(script)).await.unwrap(), 5);
}

#[tokio::test]
async fn death_by_signal_is_not_an_exit_status() {
    for signal in [6, 9, 11, 15] {
        let fixture = Fixture::new(shell(&format!("kill -{signal} $$")));
        let error = fixture.run().await.unwrap_err();
        assert_matches!(error, LocalProgramError::Signal { signal: actual } if actual == signal,
            "{error}");
        assert_eq!(fixture.exit_count("signal"), 1);
    }
}

#[tokio::test]
async fn rejects_requests_beyond_limits() {
    let dir = tempfile::tempdir().unwrap();
    let (lock, runs) = (dir.path().join("lock"), dir.path().join("runs"));
    // Each run appends a line, then exits once the lock file exists.
    let script = format!(
        "echo >> {}; until [ -e {} ]; do /bin/sleep 0.01; done; exit 8",
        runs.display(),
        lock.display()
    );
    let fixture =
        Fixture::new(LocalProgramConfig { running_max: 2, queue_max: 3, ..shell(&script) });
    let callers: Vec<_> = (0..5).map(|_| fixture.spawn_run()).collect();
    let started = || fs::read_to_string(&runs).unwrap_or_default().len();
    wait_until("two programs are running", || started() == 2).await;
    let error = fixture.run().await.unwrap_err();
    let LocalProgramError::Overloaded { retry_after, .. } = error else { panic!("{error}") };
    assert!(retry_after >= Duration::from_secs(1));
    assert_eq!(fixture.metric("hearth_local_program_running"), 2);
    assert_eq!(fixture.metric("hearth_local_program_waiting"), 3);
    assert_eq!(started(), 2);

    // Cancelling a queued request frees capacity for another.
    callers[4].abort();
    wait_until("the request is cancelled", || fixture.exit_count("cancelled") == 1).await;
    let another = fixture.spawn_run();
    fs::write(&lock, "").unwrap();
    for caller in callers.into_iter().take(4).chain([another]) {
        assert_eq!(caller.await.unwrap().unwrap().value, 8);
    }
    assert_eq!((fixture.exit_count("overloaded"), fixture.exit_count("ok"), started()), (1, 5, 5));
    assert_eq!(fixture.metric("hearth_local_program_duration_seconds_count"), 5);
    assert_eq!(fixture.metric("hearth_local_program_waiting"), 0);
    fixture.wait_idle().await;
}

fn pool_config(size: usize) -> PoolConfig {
    PoolConfig { size, age_max: Duration::from_secs(3600), cpu_percent: 100 }
}

const POOL_READY_METRIC: &str = "hearth_compute_pool_ready{endpoint=\"local_program\"}";

#[tokio::test]
async fn returns_each_precomputed_status_once() {
    let dir = tempfile::tempdir().unwrap();
    let runs = dir.path().join("runs");
    // The n-th run exits with n.
    let script = format!("echo >> {runs}; exit $(/usr/bin/wc -l < {runs})", runs = runs.display());
    // Run one at a time, so that no two runs see the same count.
    let fixture =
        Fixture::new(LocalProgramConfig { pool: pool_config(3), running_max: 4, ..shell(&script) });
    wait_until("three results are pooled", || fixture.metric(POOL_READY_METRIC) == 3).await;
    for expected in 1..=3 {
        let result = fixture.run_with_source().await.unwrap();
        assert_eq!(result, ComputeResult { value: expected, source: ResultSource::Pool });
    }
    // The drained pool refills.
    wait_until("three results are pooled again", || fixture.metric(POOL_READY_METRIC) == 3).await;
    assert_eq!(fixture.run_with_source().await.unwrap().source, ResultSource::Pool);
    let source = "hearth_compute_source_total{endpoint=\"local_program\",source=\"pool\"}";
    assert_eq!(fixture.metric(source), 4);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: per-thread niceness")]
async fn precompute_runs_are_limited_and_low_priority() {
    let dir = tempfile::tempdir().unwrap();
    let (lock, pid_file) = (dir.path().join("lock"), dir.path().join("seen"));
    let script = format!(
        "echo $$ >> {}; until [ -e {} ]; do /bin/sleep 0.01; done; \
         exit 8",
        pid_file.display(),
        lock.display()
    );
    let fixture = Fixture::new(LocalProgramConfig {
        pool: pool_config(100),
        running_max: 8,
        ..shell(&script)
    });
    let lines = || fs::read_to_string(&pid_file).unwrap_or_default().lines().count();
    wait_until("two precompute runs have started", || lines() == 2).await;
    // Requests are not delayed: six more programs start immediately.
    let callers: Vec<_> = (0..6).map(|_| fixture.spawn_run()).collect();
    wait_until("eight programs are running", || lines() == 8).await;
    // The tests themselves may run under `nice`.
    let own = rustix::process::getpriority_process(None).unwrap();
    let niceness = |pid: &str| {
        rustix::process::getpriority_process(Pid::from_raw(pid.parse().unwrap())).unwrap()
    };
    let pids = fs::read_to_string(&pid_file).unwrap();
    let is_lowest = |pid| niceness(pid) == (own + crate::PRODUCER_NICENESS).min(19);
    wait_until("the precompute runs have the lowest priority", || {
        pids.lines().take(2).all(is_lowest)
    })
    .await;
    assert!(pids.lines().skip(2).all(|pid| niceness(pid) <= own + 9));
    fs::write(&lock, "").unwrap();
    for caller in callers {
        assert_eq!(caller.await.unwrap().unwrap(), ComputeResult::live(8));
    }
}

#[tokio::test]
async fn failed_precompute_run_is_not_pooled() {
    let fixture = Fixture::new(LocalProgramConfig { pool: pool_config(3), ..shell("kill -9 $$") });
    wait_until("a run has failed", || fixture.exit_count("signal") >= 1).await;
    let error = fixture.run().await.unwrap_err();
    assert_matches!(error, LocalProgramError::Signal { signal: 9 }, "{error}");
    assert_eq!(fixture.metric(POOL_READY_METRIC), 0);
}

#[tokio::test]
async fn dropping_last_handle_kills_precompute_runs() {
    let (script, config) = ForkingScript::new("wait");
    let fixture = Fixture::new(LocalProgramConfig { pool: pool_config(1), ..config });
    let (leader, child) = script.pids().await;
    assert!(is_running(leader) && is_running(child));
    drop(fixture);
    wait_until("both are dead", || !is_running(leader) && !is_running(child)).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: RLIMIT_DATA")]
async fn limits_are_set() {
    // The limits are set after the program starts, so it polls until it sees them.
    let script = "until [ \"$(ulimit -n) $(ulimit -d) $(ulimit -f) $(ulimit -c)\" = \
                  '77 524288 2048 0' ]; \
        do /bin/sleep 0.01; done; exit 6";
    let limits = LocalProgramConfig {
        memory_bytes_max: 512 << 20,
        files_max: 77,
        file_bytes_max: 1 << 20,
        ..shell(script)
    };
    assert_eq!(run(limits).await.unwrap(), 6);
}
