//! Whole clusters in one thread, with time and a network that exist in memory alone.
//!
//! **Idea.** [turmoil](https://docs.rs/turmoil) runs each node in a runtime of its own, whose time it moves on, and delivers
//! what they send to each other. So a minute of a cluster passes in a second, any moment can be hit, and a seed names what
//! has happened. Clients use the stores of the nodes while these lose their power and their lines, and the
//! [`invariants`] look at everything.
//!
//! **What is real:** the whole store, from [`Store::open`](crate::store::Store::open) on: founding, peers and their
//! connections, openraft, log, state machine, read index, clocks, sessions.
//!
//! **What is not.** There are no threads: work in the background is done at once, between two moments. The log's disk takes
//! its time, and loses what was not synced; the state at rest is written in one moment, because sled has threads of its
//! own. Power losses there are what `chaos power-loss` is for. The connections between nodes have no TLS.
//!
//! `HEARTH_SIMULATIONS` says how many seeds are tried, and `HEARTH_TEST_SEED` the first of them. To see what the nodes of one log:
//!
//! ```text
//! HEARTH_SIMULATION=SEED HEARTH_SIMULATION_LOG=1 cargo test --workspace --lib no_seed_breaks -- --nocapture
//! ```

pub(crate) mod chance;
mod clients;
mod faults;
mod history;
mod invariants;
mod log;
mod misbehaving;
pub(crate) mod net;
pub(crate) mod node;
pub(crate) mod runtime;
mod scripts;
mod world;

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, Weak};
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use turmoil::Sim;

use crate::seed::seed;
use crate::simulation::faults::Faults;
use crate::simulation::world::{NODES, World};
use crate::store::Store;

/// For how long things happen to the nodes.
const FAULTS_TIME: Duration = Duration::from_secs(20);
/// For how long they may take behind that until all of them answer.
const REST_MAX: Duration = Duration::from_secs(60);
/// How often the nodes are looked into.
const LOOK_INTERVAL_MS: u128 = 5;

/// The nodes before anything has happened. Their disks go with what is returned last.
fn begin<'a>(seed: u64, world: World) -> (Sim<'a>, Rc<World>, TempDir) {
    chance::begin(seed);
    let disks = TempDir::new().unwrap();
    let world = Rc::new(world);
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .epoch(SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000))
        .simulation_duration(2 * (FAULTS_TIME + REST_MAX))
        .min_message_latency(Duration::ZERO)
        .max_message_latency(Duration::from_millis(5))
        .tcp_capacity(4096)
        .build();
    for name in NODES {
        let (world, disk) = (Rc::clone(&world), disks.path().join(name));
        sim.host(name, move || node::run(name, disk.clone(), Rc::clone(&world)));
    }
    (sim, world, disks)
}

/// Everything that happened, in order; or what must not happen, and what was before it.
fn run(seed: u64) -> Result<Vec<String>, String> {
    let (mut sim, world, _disks) = begin(seed, World::new());
    let mut faults = Faults::default();
    let is_sound = || world.violation.borrow().is_none();
    while is_sound() && world.rested.borrow().len() < NODES.len() {
        let now = sim.elapsed();
        if now < FAULTS_TIME {
            faults.go_on(&mut sim, &world);
        } else if !world.is_over.replace(true) {
            faults.end(&mut sim, &world);
        } else if now > FAULTS_TIME + REST_MAX {
            let rested = world.rested.borrow().keys().copied().collect::<Vec<_>>();
            world.violated(format!("only {rested:?} answer {REST_MAX:?} after all faults have ended"));
        }
        if let Err(error) = sim.step() {
            world.violated(format!("a node ended: {error}"));
        }
        if now.as_millis().is_multiple_of(LOOK_INTERVAL_MS) {
            world.look(now);
        }
    }
    if is_sound() {
        for view in world.rested.borrow().values() {
            world.check(|invariant| invariant.end(view));
        }
    }
    let trace = world.trace.take();
    match world.violation.take() {
        None => Ok(trace),
        Some(violation) => {
            let last = trace.len().saturating_sub(60);
            Err(format!("HEARTH_TEST_SEED={seed}: {violation}\n{}", trace[last..].join("\n")))
        }
    }
}

/// TCP repairs that, or breaks. Should a connection ever go on without its answers, it must not keep a node from reading for good.
#[test]
fn a_connection_that_only_swallows_questions_is_given_up() {
    let (mut sim, world, _disks) = begin(seed(), World::new());
    let reads = |world: &World, node| {
        let trace = world.trace.borrow();
        let reads = trace.iter().filter(|line| line.contains(&format!(" {node}.")) && line.contains("Read"));
        reads.count()
    };
    let go_on = |sim: &mut Sim<'_>, world: &World, time: Duration| {
        let until = sim.elapsed() + time;
        while sim.elapsed() < until {
            sim.step().unwrap();
        }
        world.trace.borrow().len()
    };
    let leader = || {
        let stores = world.stores.borrow();
        let leads = |store: &Weak<Store>| store.upgrade().is_some_and(|store| store.inside().leads);
        stores.iter().find(|(_, store)| leads(store)).map(|(name, _)| *name)
    };
    while leader().is_none() {
        go_on(&mut sim, &world, Duration::from_millis(100));
    }
    let leader = leader().unwrap();
    let follower = NODES[usize::from(leader == NODES[0])];
    go_on(&mut sim, &world, Duration::from_secs(1));
    sim.partition_oneway(leader, follower);
    go_on(&mut sim, &world, Duration::from_millis(200));
    sim.repair_oneway(leader, follower);
    go_on(&mut sim, &world, Duration::from_secs(15));
    let before = reads(&world, follower);
    go_on(&mut sim, &world, Duration::from_secs(5));
    let more = reads(&world, follower) - before;
    assert!(more > 10, "{more} reads through {follower}, {before} before that");
}

/// Random faults rarely isolate a running node for longer than a watch may be stale.
#[test]
fn an_isolated_node_breaks_no_invariant() {
    let (mut sim, world, _disks) = begin(seed(), World::new());
    let watching = format!(" {} Watching", NODES[2]);
    while !world.trace.borrow().iter().any(|line| line.contains(&watching)) {
        sim.step().unwrap();
    }
    sim.partition(NODES[2], NODES[0]);
    sim.partition(NODES[2], NODES[1]);
    let until = sim.elapsed() + Duration::from_secs(9);
    while sim.elapsed() < until {
        sim.step().unwrap();
    }
    assert_eq!(world.violation.take(), None);
}

/// The seed that a child process simulates.
const SEED: &str = "HEARTH_SIMULATION";
/// If this variable is set, the child process prints the logs of the nodes.
const LOG: &str = "HEARTH_SIMULATION_LOG";

fn print_trace(seed: u64) {
    if std::env::var_os(LOG).is_some() {
        tracing::subscriber::set_global_default(log::Log::default()).unwrap();
    }
    match run(seed) {
        Ok(trace) => println!("{}", trace.join("\n")),
        Err(violation) => panic!("{violation}"),
    }
}

/// Returns the trace of a simulation, and whether every invariant held. It runs in a child process,
/// because tokio's random choices depend on how many runtimes the process has created.
fn simulated(seed: u64) -> (String, bool) {
    alone("simulation::no_seed_breaks_an_invariant", SEED, &seed.to_string())
}

/// What `test` prints in a process of its own, where `variable` is `value`, and whether it succeeds.
fn alone(test: &str, variable: &str, value: &str) -> (String, bool) {
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture", "--test-threads=1"])
        .env(variable, value)
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains("running 1 test"), "no test is named {test}: {text}");
    (text, output.status.success())
}

#[test]
fn no_seed_breaks_an_invariant() {
    match std::env::var(SEED) {
        Ok(seed) => print_trace(seed.parse().unwrap()),
        Err(_) => simulate_each_seed_in_a_child(),
    }
}

fn simulate_each_seed_in_a_child() {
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
                    match simulated(first.wrapping_add(number)) {
                        (trace, true) => _ = events.fetch_add(trace.lines().count(), Ordering::Relaxed),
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
fn the_same_seed_brings_the_same() {
    let seed = seed();
    let without_times = |text: String| {
        text.lines().filter(|line| !line.contains("finished in")).collect::<Vec<_>>().join("\n")
    };
    let traces = [seed, seed].map(|seed| without_times(simulated(seed).0));
    let differs = traces[0].lines().zip(traces[1].lines()).find(|(one, other)| one != other);
    assert!(traces[0] == traces[1], "they differ first at {differs:?}");
    assert!(traces[0].lines().count() > 100, "{}", traces[0]);
}
