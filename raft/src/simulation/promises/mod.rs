//! Checks the two promises of `docs/concepts/failure-modes.md` under combined faults, in the manner
//! of TigerBeetle's simulator and its liveness mode. Each seed has four phases:
//!
//! 1. Crashes, partitions, slow disks, membership changes and damage to files overlap at random.
//! 2. A random majority, the *core*, is started and connected, and all other faults are frozen.
//!    Every voter of the core must serve, unless one of them waits for data that the core lacks.
//! 3. All faults end. Every member must return every acknowledged write that has a copy left,
//!    unless a majority still waits for data.
//! 4. Phase 2 is repeated, so that its partitions also meet an established leader.

mod cluster;
mod damage;
mod nemesis;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use turmoil::Sim;

use crate::simulation::promises::cluster::{Cluster, Name};
use crate::simulation::promises::nemesis::Nemesis;
use crate::simulation::rng::{random_below, with_probability};
use crate::simulation::world::empty_simulation;

const FAULT_PHASE_DURATION: Duration = Duration::from_secs(20);
/// Time for the faults to take effect, and for requests that are in flight to end.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Time within which a connected majority must serve.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a justified wait ends a phase.
const WAIT_TIME: Duration = Duration::from_secs(15);
const TICK: Duration = Duration::from_millis(10);

/// Runs one simulation. Returns its trace, or the broken promise and the events that preceded it.
pub(super) fn run(seed: u64) -> Result<Vec<String>, String> {
    let mut sim = empty_simulation(seed, TICK);
    let cluster = Cluster::start(&mut sim, if with_probability(65) { 3 } else { 5 });
    let result = Run { sim, cluster: Rc::clone(&cluster) }.run_phases();
    let trace = cluster.world.trace.take();
    match result {
        Ok(()) => Ok(trace),
        Err(violation) => {
            Err(format!("HEARTH_TEST_SEED={seed}: {violation}\n{}", trace.join("\n")))
        }
    }
}

struct Run {
    sim: Sim<'static>,
    cluster: Rc<Cluster>,
}

impl Run {
    fn run_phases(mut self) -> Result<(), String> {
        self.check_service(&self.cluster.initial_members())?;
        let mut nemesis = Nemesis::new(Rc::clone(&self.cluster));
        let end = self.sim.elapsed() + FAULT_PHASE_DURATION;
        while self.sim.elapsed() < end || self.cluster.is_change_in_flight() {
            self.cluster.may_reconfigure.set(self.sim.elapsed() + SETTLE_TIME < end);
            nemesis.step(&mut self.sim);
            self.step()?;
        }

        let core = self.choose_core();
        nemesis.freeze_outside(&core, &mut self.sim);
        self.check_service(&core)?;

        nemesis.heal(&mut self.sim);
        let all = self.cluster.nodes.borrow().keys().copied().collect();
        self.cluster.destroyed.replace(nemesis.damage.destroyed_keys());
        self.cluster.world.faults_ended.set(true);
        self.check_service(&all)?;

        self.cluster.world.faults_ended.set(false);
        let core = self.choose_core();
        nemesis.freeze_outside(&core, &mut self.sim);
        self.check_service(&core)
    }

    fn step(&mut self) -> Result<(), String> {
        self.sim.step().map_err(|error| error.to_string())?;
        self.cluster.inspect();
        for name in self.cluster.exited.take() {
            self.sim.bounce(name);
        }
        self.cluster.world.violation.take().map_or(Ok(()), Err)
    }

    fn choose_core(&self) -> BTreeSet<Name> {
        let mut others: Vec<Name> = self.cluster.nodes.borrow().keys().copied().collect();
        let mut core = BTreeSet::new();
        while !self.cluster.is_quorum(&core) {
            let index = usize::try_from(random_below(others.len() as u64)).unwrap();
            // A leader outside the core is the harder case.
            if !self.cluster.node(others[index]).internals.is_leader || with_probability(20) {
                core.insert(others.swap_remove(index));
            }
        }
        core
    }

    /// Waits until every member among the `connected` nodes serves.
    fn check_service(&mut self, connected: &BTreeSet<Name>) -> Result<(), String> {
        let cluster = Rc::clone(&self.cluster);
        let start = self.sim.elapsed() + SETTLE_TIME;
        cluster.world.record_event(self.sim.elapsed(), format_args!("{connected:?} must serve"));
        let is_failing = |name: &&Name| {
            cluster.must_serve(name) && cluster.nodes.borrow()[*name].served_at < start
        };
        let (mut waited, mut failed) = (Duration::ZERO, Duration::ZERO);
        while connected.iter().any(|name| is_failing(&name)) {
            self.step()?;
            let mut with_data = connected.clone();
            with_data.retain(|name| !self.waits_for_absent_data(name, connected));
            if cluster.is_quorum(&with_data) {
                failed += TICK;
            } else {
                waited += TICK;
            }
            if failed > SERVICE_TIMEOUT {
                let failing: Vec<_> = connected.iter().filter(is_failing).collect();
                return Err(format!("{failing:?} do not serve:\n{}", cluster.describe()));
            }
            if waited > WAIT_TIME {
                let event = format!("the cluster waits for data:\n{}", cluster.describe());
                cluster.world.record_event(self.sim.elapsed(), event);
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the node waits for entries or a checkpoint that no `connected` node has.
    fn waits_for_absent_data(&self, name: Name, connected: &BTreeSet<Name>) -> bool {
        let nodes = self.cluster.nodes.borrow();
        let mut running = connected.iter().filter_map(|name| self.cluster.store(name));
        let Some(store) = self.cluster.store(name) else {
            let node = &nodes[name];
            return node.is_damaged
                && !running
                    .any(|other| other.applied_index() >= node.internals.applied_index.max(1));
        };
        store.status().lost_entries.is_some_and(|lost| {
            !running.any(|other| {
                let status = other.status();
                let may_lead = status.lost_entries.is_none() && !status.is_learner;
                may_lead && other.last_log_id() >= Some(lost.last)
            })
        })
    }
}
