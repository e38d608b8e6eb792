//! Deterministic simulation of entire clusters on one thread, with simulated time and network.
//!
//! **Design.** [turmoil](https://docs.rs/turmoil) runs each node in its own runtime, advances its
//! clock and delivers its messages. A minute of cluster time passes in about a second, faults can
//! strike at any point, and a seed reproduces a run. Clients use the nodes' stores while the nodes
//! suffer power loss and network faults, and the [`invariants`] check everything that happens.
//!
//! **Real components:** the entire store, starting from [`Store::open`](crate::store::Store::open):
//! bootstrap, peer connections, openraft, the log, the state machine, read index, clocks and
//! sessions.
//!
//! **Simplifications.** There are no threads, so background work completes instantly between two
//! steps. The log's disk has latency and loses unsynced data. Checkpoints are written in a single
//! step, because sled has its own threads. `chaos power-loss` covers power loss during a
//! checkpoint. Peer connections do not use TLS.
//!
//! `HEARTH_SIMULATIONS` sets the number of seeds to try, and `HEARTH_TEST_SEED` sets the first one.
//! To see the node logs for one seed:
//!
//! ```text
//! HEARTH_SIMULATION=SEED HEARTH_SIMULATION_LOG=1 \
//!     cargo test --workspace --lib no_seed_breaks -- --nocapture
//! ```

mod clients;
mod faults;
mod faulty_clients;
mod history;
mod invariants;
mod log;
pub(crate) mod net;
pub(crate) mod node;
mod promises;
pub(crate) mod rng;
mod scripts;
mod world;

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, Weak};
use std::time::Duration;

use tempfile::TempDir;
use turmoil::Sim;

use crate::simulation::faults::Faults;
use crate::simulation::world::{NODES, World};
use crate::store::Store;
use crate::testing::seed::seed;

/// Duration of the fault injection phase.
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(20);
/// Maximum time after the fault phase for all nodes to respond again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between inspections of the nodes' internal state.
const INSPECT_INTERVAL_MS: u128 = 5;

/// Creates a simulation whose nodes have not run yet. Dropping the returned directory deletes their
/// disks.
fn new_simulation<'a>(seed: u64, world: World) -> (Sim<'a>, Rc<World>, TempDir) {
    let mut sim = world::empty_simulation(seed, Duration::from_millis(1));
    let disks = TempDir::new().unwrap();
    let world = Rc::new(world);
    for name in NODES {
        let (world, disk) = (Rc::clone(&world), disks.path().join(name));
        sim.host(name, move || node::run(name, disk.clone(), Rc::clone(&world)));
    }
    (sim, world, disks)
}

/// Runs one simulation. Returns its trace, or the invariant violation and the events that preceded
/// it.
fn run(seed: u64) -> Result<Vec<String>, String> {
    let (mut sim, world, _disks) = new_simulation(seed, World::new());
    let mut faults = Faults::default();
    let no_violation = || world.violation.borrow().is_none();
    while no_violation() && world.final_views.borrow().len() < NODES.len() {
        let now = sim.elapsed();
        if now < FAULT_PHASE_DURATION {
            faults.step(&mut sim, &world);
        } else if !world.faults_ended.replace(true) {
            faults.heal_all(&mut sim, &world);
        } else if now > FAULT_PHASE_DURATION + RECOVERY_TIMEOUT {
            let recovered = world.final_views.borrow().keys().copied().collect::<Vec<_>>();
            world.report_violation(format!(
                "only {recovered:?} responded within {RECOVERY_TIMEOUT:?} after the last fault"
            ));
        }
        if let Err(error) = sim.step() {
            world.report_violation(format!("a node exited: {error}"));
        }
        if now.as_millis().is_multiple_of(INSPECT_INTERVAL_MS) {
            world.inspect_nodes();
        }
    }
    if no_violation() {
        for view in world.final_views.borrow().values() {
            world.check_invariants(|invariant| invariant.check_final_state(view));
        }
    }
    let trace = world.trace.take();
    match world.violation.take() {
        None => Ok(trace),
        Some(violation) => {
            let tail_start = trace.len().saturating_sub(60);
            Err(format!("HEARTH_TEST_SEED={seed}: {violation}\n{}", trace[tail_start..].join("\n")))
        }
    }
}

fn advance(sim: &mut Sim<'_>, time: Duration) {
    let until = sim.elapsed() + time;
    while sim.elapsed() < until {
        sim.step().unwrap();
    }
}

/// TCP normally retransmits or breaks the connection. If a connection ever stays open but loses its
/// responses, it must not block the node's reads forever.
#[test]
fn abandons_connection_that_loses_responses() {
    let (mut sim, world, _disks) = new_simulation(seed(), World::new());
    let reads = |world: &World, node| {
        let trace = world.trace.borrow();
        let reads = trace
            .iter()
            .filter(|line| line.contains(&format!(" {node}.")) && line.contains("Read"));
        reads.count()
    };

    let leader = || {
        let stores = world.stores.borrow();
        let is_leader =
            |store: &Weak<Store>| store.upgrade().is_some_and(|store| store.internals().is_leader);
        stores.iter().find(|(_, store)| is_leader(store)).map(|(name, _)| *name)
    };
    while leader().is_none() {
        advance(&mut sim, Duration::from_millis(100));
    }
    let leader = leader().unwrap();
    let follower = NODES[usize::from(leader == NODES[0])];
    advance(&mut sim, Duration::from_secs(1));
    sim.partition_oneway(leader, follower);
    advance(&mut sim, Duration::from_millis(200));
    sim.repair_oneway(leader, follower);
    advance(&mut sim, Duration::from_secs(15));
    let before = reads(&world, follower);
    advance(&mut sim, Duration::from_secs(5));
    let new_reads = reads(&world, follower) - before;
    assert!(new_reads > 10, "{new_reads} reads through {follower}, {before} before that");
}

/// Covers a case that random faults rarely produce: a running node that is isolated for longer than
/// a watch may be stale.
#[test]
fn isolated_node_breaks_no_invariant() {
    let (mut sim, world, _disks) = new_simulation(seed(), World::new());
    let watching = format!(" {} Watching", NODES[2]);
    while !world.trace.borrow().iter().any(|line| line.contains(&watching)) {
        sim.step().unwrap();
    }
    sim.partition(NODES[2], NODES[0]);
    sim.partition(NODES[2], NODES[1]);
    advance(&mut sim, Duration::from_secs(9));
    assert_eq!(world.violation.take(), None);
}

/// Environment variable with the seed that a child process simulates.
const SEED_VAR: &str = "HEARTH_SIMULATION";
/// If this variable is set, the child process prints the logs of the nodes.
const LOG_VAR: &str = "HEARTH_SIMULATION_LOG";

/// Runs the seeds of the test `name`, each in a child process that calls `run`.
fn simulate(name: &str, run: fn(u64) -> Result<Vec<String>, String>) {
    let Ok(seed) = std::env::var(SEED_VAR) else {
        return simulate_each_seed_in_a_child(name);
    };
    if std::env::var_os(LOG_VAR).is_some() {
        tracing::subscriber::set_global_default(log::LogSubscriber::default()).unwrap();
    }
    match run(seed.parse().unwrap()) {
        Ok(trace) => println!("{}", trace.join("\n")),
        Err(violation) => panic!("{violation}"),
    }
}

/// Returns the trace of a simulation, and whether every invariant held. It runs in a child process,
/// because tokio's random choices depend on how many runtimes the process has created.
fn simulate_in_child(test: &str, seed: u64) -> (String, bool) {
    run_test_in_child(&format!("simulation::{test}"), SEED_VAR, &seed.to_string())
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
    simulate("no_seed_breaks_an_invariant", run);
}

#[test]
fn combined_faults_break_no_promise() {
    simulate("combined_faults_break_no_promise", promises::run);
}

fn simulate_each_seed_in_a_child(test: &str) {
    let count = std::env::var("HEARTH_SIMULATIONS").map_or(10, |count| count.parse().unwrap());
    let (first, next) = (seed(), AtomicU64::new(0));
    let (events, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return;
                    }
                    match simulate_in_child(test, first.wrapping_add(number)) {
                        (trace, true) => {
                            _ = events.fetch_add(trace.lines().count(), Ordering::Relaxed)
                        }
                        (violation, false) => failed.lock().unwrap().push(violation),
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    println!("{count} simulations, {events:?} events, {} failed", failed.len());
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

#[test]
fn same_seed_produces_same_trace() {
    let first = seed();
    let without_times = |text: String| {
        text.lines().filter(|line| !line.contains("finished in")).collect::<Vec<_>>().join("\n")
    };
    // Faults can delay the bootstrap until the workload has ended. Such a trace is too short to
    // show determinism, so the next seed is compared as well.
    for seed in (0..10).map(|number| first.wrapping_add(number)) {
        let traces = [seed, seed]
            .map(|seed| without_times(simulate_in_child("no_seed_breaks_an_invariant", seed).0));
        let first_difference =
            traces[0].lines().zip(traces[1].lines()).find(|(left, right)| left != right);
        assert!(
            traces[0] == traces[1],
            "the traces of {seed} first differ at {first_difference:?}"
        );
        if traces[0].lines().count() > 100 {
            return;
        }
    }
    panic!("none of the ten seeds from {first} produced a trace of more than 100 lines");
}
