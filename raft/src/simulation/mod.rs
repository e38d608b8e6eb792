//! Deterministic simulation of entire clusters on one thread, with simulated time and network.
//!
//! **Design.** [turmoil](https://docs.rs/turmoil) runs each node in its own runtime, advances its
//! clock and delivers its messages. A minute of cluster time passes in about a second, faults can
//! strike at any point, and a seed reproduces a run. Clients use the nodes' stores while the
//! [`nemesis`] and the [`operator`] inject faults, in the order of the [`phases`]. The
//! [`invariants`] check everything that happens, and a set of seeds fails if one checked nothing.
//!
//! **Real components:** the entire store, starting from [`RaftStore::open`](crate::store::RaftStore::open):
//! bootstrap, peer connections, openraft, the log, the state machine, read index, clocks and
//! sessions.
//!
//! **Simplifications.** There are no threads, so background work completes instantly between two
//! steps. The log's disk has latency and loses unsynced data. Checkpoints are written in a single
//! step, because sled has its own threads. `chaos power-loss` covers power loss during a
//! checkpoint. Peer connections do not use TLS.
//!
//! `HEARTH_SIMULATIONS` sets the number of seeds to try, or a duration such as `20m`.
//! `HEARTH_TEST_SEED` sets the first seed. To see the node logs for one seed:
//!
//! ```text
//! HEARTH_SIMULATION=SEED HEARTH_SIMULATION_LOG=1 \
//!     cargo test -p hearthdb-raft --features simulation no_seed_breaks -- --nocapture
//! ```

mod application;
mod clients;
mod cluster;
mod damage;
mod faulty_clients;
mod history;
mod invariants;
#[path = "../../testing/list_append.rs"]
mod list_append;
mod log;
mod nemesis;
pub(crate) mod net;
pub(crate) mod node;
mod operator;
mod phases;
pub(crate) mod rng;
mod scripts;
mod transactions;
mod world;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use turmoil::Sim;

use crate::simulation::cluster::{Cluster, Workload};
use crate::simulation::operator::Procedure;
use crate::simulation::phases::Run;
use crate::simulation::world::{NODES, World};
use crate::testing::seed::seed;

const BUSY_CLIENTS: Workload = Workload::Clients { pause_ms_max: 100 };

thread_local! {
    /// The time by which all wall clocks are ahead.
    static WALL_CLOCK_SKEW: Cell<Duration> = Cell::default();
}

/// Returns the time since the Unix epoch, or `None` outside a simulation.
pub(crate) fn wall_clock() -> Option<Duration> {
    Some(turmoil::since_epoch()? + WALL_CLOCK_SKEW.get())
}

/// Creates a simulation of three nodes that have not run yet.
fn new_simulation<'a>(seed: u64, workload: Workload) -> (Sim<'a>, Rc<Cluster>) {
    let mut sim = world::empty_simulation(seed, Duration::from_millis(1));
    let cluster = Cluster::start(&mut sim, NODES.len(), workload);
    (sim, cluster)
}

/// TCP normally retransmits or breaks the connection. If a connection ever stays open but loses its
/// responses, it must not block the node's reads forever.
#[test]
fn abandons_connection_that_loses_responses() {
    let (mut sim, cluster) = new_simulation(seed(), BUSY_CLIENTS);
    let reads = |world: &World, node| {
        let trace = world.trace.borrow();
        let reads = trace
            .iter()
            .filter(|line| line.contains(&format!(" {node}.")) && line.contains("Read"));
        reads.count()
    };

    while cluster.leader().is_none() {
        cluster.advance(&mut sim, Duration::from_millis(100)).unwrap();
    }
    let leader = cluster.leader().unwrap();
    let follower = NODES[usize::from(leader == NODES[0])];
    cluster.advance(&mut sim, Duration::from_secs(1)).unwrap();
    sim.partition_oneway(leader, follower);
    cluster.advance(&mut sim, Duration::from_millis(200)).unwrap();
    sim.repair_oneway(leader, follower);
    cluster.advance(&mut sim, Duration::from_secs(15)).unwrap();
    let before = reads(&cluster.world, follower);
    cluster.advance(&mut sim, Duration::from_secs(5)).unwrap();
    let new_reads = reads(&cluster.world, follower) - before;
    assert!(new_reads > 10, "{new_reads} reads through {follower}, {before} before that");
}

/// Covers a case that random faults rarely produce: a running node that is isolated for longer than
/// a watch may be stale.
#[test]
fn isolated_node_breaks_no_invariant() {
    let (mut sim, cluster) = new_simulation(seed(), BUSY_CLIENTS);
    let watching = format!(" {} Watching", NODES[2]);
    while !cluster.world.trace.borrow().iter().any(|line| line.contains(&watching)) {
        cluster.step(&mut sim).unwrap();
    }
    sim.partition(NODES[2], NODES[0]);
    sim.partition(NODES[2], NODES[1]);
    cluster.advance(&mut sim, Duration::from_secs(9)).unwrap();
}

/// Environment variable with the seed that a child process simulates.
const SEED_VAR: &str = "HEARTH_SIMULATION";
/// If this variable is set, the child process prints the logs of the nodes.
const LOG_VAR: &str = "HEARTH_SIMULATION_LOG";
/// Starts each line in which a child process reports how often it checked an invariant.
const COUNT_PREFIX: &str = "checks of ";
/// Number of seeds that are certain to exercise every invariant. CI runs that many.
const SEEDS_MIN: u64 = Procedure::ALL.len() as u64;
/// Number of lines that are shown from the end of a failed seed's output.
const FAILURE_LINES: usize = 80;
/// Real time after which one step fails its seed. A task that never waits stops the simulated clock.
const STEP_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Number of steps that this process has simulated.
static STEPS: AtomicU64 = AtomicU64::new(0);

/// Ends the process if the simulation stops. A limit for the whole seed would fail on a busy machine.
fn watch_progress() {
    loop {
        let steps = STEPS.load(Ordering::Relaxed);
        std::thread::sleep(STEP_TIMEOUT);
        if STEPS.load(Ordering::Relaxed) == steps {
            eprintln!("step {steps} did not finish within {STEP_TIMEOUT:?}. Look for a busy loop");
            std::process::exit(1);
        }
    }
}

/// Returns the trace of a simulation, and whether every invariant held. It runs in a child process,
/// because tokio's random choices depend on how many runtimes the process has created.
fn simulate_in_child(seed: u64) -> (String, bool) {
    run_test_in_child("simulation::no_seed_breaks_an_invariant", SEED_VAR, &seed.to_string())
}

/// Runs `test` in a child process with `variable` set to `value`. Returns its output and whether it
/// passed.
fn run_test_in_child(test: &str, variable: &str, value: &str) -> (String, bool) {
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture", "--test-threads=1"])
        .env(variable, value)
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains("running 1 test"), "no test is named {test}: {text}");
    // A task that panics does not stop its node.
    let has_passed = output.status.success() && !text.contains("panicked at");
    (text, has_passed)
}

#[test]
fn no_seed_breaks_an_invariant() {
    let Ok(seed) = std::env::var(SEED_VAR) else {
        return simulate_each_seed_in_a_child();
    };
    if std::env::var_os(LOG_VAR).is_some() {
        tracing::subscriber::set_global_default(log::LogSubscriber::default()).unwrap();
    }
    std::thread::spawn(watch_progress);
    let seed = seed.parse().unwrap();
    let mut run = Run::new(seed);
    let result = run.run_phases(Procedure::of_seed(seed));
    println!("{}", run.cluster.world.trace.take().join("\n"));
    result.unwrap_or_else(|violation| panic!("{violation}"));
    for (name, count) in run.cluster.world.check_counts.take() {
        println!("{COUNT_PREFIX}{name}: {count}");
    }
}

/// Runs consecutive seeds on all cores, and stops at the first failure.
fn simulate_each_seed_in_a_child() {
    let (count_max, time_max) = match std::env::var("HEARTH_SIMULATIONS") {
        Ok(limit) => match limit.parse() {
            Ok(count) => (count, Duration::MAX),
            Err(_) => (u64::MAX, humantime::parse_duration(&limit).unwrap()),
        },
        Err(_) => (SEEDS_MIN, Duration::MAX),
    };
    let (first, next, started) = (seed(), AtomicU64::new(0), Instant::now());
    let checks: BTreeMap<_, u64> = invariants::all().iter().map(|(name, _)| (*name, 0)).collect();
    let (checks, failures) = (Mutex::new(checks), Mutex::new(Vec::new()));
    let run_seeds = || {
        while failures.lock().unwrap().is_empty() && started.elapsed() < time_max {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count_max {
                return;
            }
            let seed = first.wrapping_add(number);
            let (output, has_passed) = simulate_in_child(seed);
            for line in output.lines().filter_map(|line| line.strip_prefix(COUNT_PREFIX)) {
                let (name, count) = line.split_once(": ").unwrap();
                *checks.lock().unwrap().get_mut(name).unwrap() += count.parse::<u64>().unwrap();
            }
            if !has_passed {
                let lines: Vec<_> = output.lines().collect();
                let tail = lines[lines.len().saturating_sub(FAILURE_LINES)..].join("\n");
                failures.lock().unwrap().push(format!("{tail}\nfailed with {SEED_VAR}={seed}"));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().unwrap().get() {
            scope.spawn(run_seeds);
        }
    });
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    let (count, mut checks) = (next.into_inner().min(count_max), checks.into_inner().unwrap());
    println!("{count} seeds passed. Checks of each invariant:");
    for (name, checks) in &checks {
        println!("{checks:>12}  {name}");
    }
    checks.retain(|_, checks| *checks == 0);
    assert!(checks.is_empty() || count < SEEDS_MIN, "never checked: {:?}", checks.keys());
}

#[test]
fn same_seed_produces_same_trace() {
    let seed = seed();
    let without_times = |text: String| {
        text.lines().filter(|line| !line.contains("finished in")).collect::<Vec<_>>().join("\n")
    };
    let traces = [seed, seed].map(|seed| {
        // A panic prints its thread's ID, which would look like nondeterminism.
        let (trace, has_passed) = simulate_in_child(seed);
        assert!(has_passed, "{trace}\nfailed with {SEED_VAR}={seed}");
        without_times(trace)
    });
    let first_difference =
        traces[0].lines().zip(traces[1].lines()).find(|(left, right)| left != right);
    assert!(traces[0] == traces[1], "the traces of {seed} first differ at {first_difference:?}");
    assert!(traces[0].lines().count() > 100, "the trace is too short: {}", traces[0]);
}
