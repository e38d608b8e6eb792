//! The phases of one seed. They check the two promises of `docs/operations/failures.md` in the
//! manner of TigerBeetle's simulator and its liveness mode, while the clients run.
//!
//! 1. The operator performs a [`Procedure`] among crashes, partitions, slow disks and shortages of memory.
//! 2. These faults, membership changes and damage to files overlap at random.
//! 3. A random majority, the *core*, is started and connected, and all other faults are frozen.
//!    Every voter of the core must serve, unless one of them waits for data that the core lacks.
//! 4. All faults end. Every member must return every acknowledged write that has a copy left,
//!    unless a majority still waits for data.
//! 5. Phase 3 is repeated, so that its partitions also meet an established leader.
//! 6. The faults and the workload end, and every member's final state is checked.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use turmoil::Sim;

use crate::simulation::cluster::{Cluster, Name, Workload};
use crate::simulation::nemesis::Nemesis;
use crate::simulation::node::REQUEST_TIMEOUT;
use crate::simulation::operator::Procedure;
use crate::simulation::rng::{choose, random_below, random_ms, with_probability};
use crate::simulation::world::empty_simulation;

/// The choices for the clients' maximum pause between two operations, in ascending order.
const PAUSES_MS_MAX: [u64; 4] = [150, 400, 400, 1000];
pub(super) const TICK_MAX: Duration = Duration::from_millis(10);
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(16);
/// Time for the faults to take effect, and for requests that are in flight to end.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Time within which a connected majority must serve.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a justified wait ends a phase.
const WAIT_TIME: Duration = Duration::from_secs(15);
/// Time within which the last key must expire. Longer than any TTL.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(9);

/// An acceptable state of a connected majority.
#[derive(PartialEq, Eq)]
enum Service {
    Serves,
    WaitsForData,
}

/// One simulation.
pub(super) struct Run {
    pub(super) sim: Sim<'static>,
    pub(super) cluster: Rc<Cluster>,
    /// The node that is not an initial member.
    pub(super) joiner: Name,
    nemesis: Nemesis,
    /// The time at which the faults that accompany the operator end.
    faults_end_at: Option<Duration>,
    tick: Duration,
}

impl Run {
    pub(super) fn new(seed: u64) -> Self {
        // Faults strike between ticks, so short ones reach more states. Long ones are cheaper.
        let tick = if seed.is_multiple_of(8) { TICK_MAX / 5 } else { TICK_MAX };
        let mut sim = empty_simulation(seed, tick);
        let workload = Workload::Clients { pause_ms_max: choose(&PAUSES_MS_MAX) };
        let cluster = Cluster::start(&mut sim, if with_probability(65) { 3 } else { 5 }, workload);
        let joiner = cluster.add_node(&mut sim);
        let nemesis = Nemesis::new(Rc::clone(&cluster));
        Self { sim, cluster, joiner, nemesis, faults_end_at: None, tick }
    }

    /// Returns the first violation.
    pub(super) fn run_phases(&mut self, procedure: Procedure) -> Result<(), String> {
        let cluster = Rc::clone(&self.cluster);
        let all = cluster.names().into_iter().collect();
        self.perform(procedure)?;
        self.heal();

        if with_probability(25) {
            self.leave_entries_to_the_leader()?;
        }
        self.nemesis.allow_damage();
        let join_at = self.sim.elapsed() + random_ms(0, 10_000);
        let end = self.sim.elapsed() + FAULT_PHASE_DURATION;
        while self.sim.elapsed() < end || cluster.is_change_in_flight() {
            cluster.node(self.joiner).is_disabled &= self.sim.elapsed() < join_at;
            cluster.may_reconfigure.set(self.sim.elapsed() + SETTLE_TIME < end);
            self.nemesis.step(&mut self.sim);
            self.step()?;
        }
        self.check_core()?;

        self.heal();
        cluster.destroyed.replace(self.nemesis.damage.destroyed_keys());
        cluster.is_healed.set(true);
        self.check_service(&all)?;

        cluster.is_healed.set(false);
        self.check_core()?;

        self.heal();
        cluster.world.has_workload_ended.set(true);
        let idle_at =
            self.sim.elapsed() + REQUEST_TIMEOUT + Duration::from_millis(PAUSES_MS_MAX[3]);
        if self.check_service(&all)? == Service::WaitsForData {
            return Ok(());
        }
        self.wait(idle_at.saturating_sub(self.sim.elapsed()))?;
        self.wait_until(EXPIRY_TIMEOUT, have_keys_expired)?;
        cluster.is_state_final.set(true);
        self.expect("a final read on every member", |cluster| {
            all.iter()
                .all(|name| !cluster.is_member(name) || cluster.node(name).is_final_state_checked)
        })
    }

    /// Lets one voter miss some entries and the other followers lose them, and keeps the leader away.
    /// Independent faults rarely do that.
    fn leave_entries_to_the_leader(&mut self) -> Result<(), String> {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        let mut followers = self.cluster.initial_members();
        followers.remove(leader);
        let lagging = followers.pop_first().unwrap();
        let ends = Vec::from_iter(followers.iter().map(|it| self.nemesis.damage.log_end(it)));
        self.wait(random_ms(50, 200))?;
        self.nemesis.stop(lagging, Duration::ZERO, &mut self.sim);
        self.wait(random_ms(300, 1000))?;
        self.nemesis.stop(leader, Duration::from_secs(6), &mut self.sim);
        for (name, end) in followers.into_iter().zip(ends) {
            self.nemesis.stop(name, Duration::ZERO, &mut self.sim);
            if let Some(end) = end {
                self.nemesis.damage.lose_log_end(name, end, self.sim.elapsed());
            }
        }
        Ok(())
    }

    /// Injects faults during the next `duration`.
    pub(super) fn inject_faults(&mut self, duration: Duration) {
        self.faults_end_at = Some(self.sim.elapsed() + duration);
    }

    pub(super) fn heal(&mut self) {
        self.faults_end_at = None;
        self.nemesis.heal(&mut self.sim);
    }

    fn step(&mut self) -> Result<(), String> {
        match self.faults_end_at {
            Some(end) if self.sim.elapsed() < end => self.nemesis.step(&mut self.sim),
            Some(_) => self.heal(),
            None => {}
        }
        self.cluster.step(&mut self.sim)
    }

    pub(super) fn wait(&mut self, time: Duration) -> Result<(), String> {
        self.wait_until(time, |_| false)
    }

    /// Runs until `condition` holds or `timeout` has passed.
    pub(super) fn wait_until(
        &mut self,
        timeout: Duration,
        condition: impl Fn(&Cluster) -> bool,
    ) -> Result<(), String> {
        let deadline = self.sim.elapsed() + timeout;
        while !condition(&self.cluster) && self.sim.elapsed() < deadline {
            self.step()?;
        }
        Ok(())
    }

    /// Runs until `condition` holds, and fails if it does not.
    pub(super) fn expect(
        &mut self,
        event: &str,
        condition: impl Fn(&Cluster) -> bool,
    ) -> Result<(), String> {
        self.wait_until(SERVICE_TIMEOUT, &condition)?;
        if condition(&self.cluster) {
            return Ok(());
        }
        Err(format!("timed out waiting for {event}:\n{}", self.cluster.describe()))
    }

    fn check_core(&mut self) -> Result<Service, String> {
        let core = self.choose_core();
        self.nemesis.freeze_outside(&core, &mut self.sim);
        self.check_service(&core)
    }

    fn choose_core(&self) -> BTreeSet<Name> {
        let mut others = self.cluster.names();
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
    fn check_service(&mut self, connected: &BTreeSet<Name>) -> Result<Service, String> {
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
                failed += self.tick;
            } else {
                waited += self.tick;
            }
            if failed > SERVICE_TIMEOUT {
                let failing: Vec<_> = connected.iter().filter(is_failing).collect();
                return Err(format!("{failing:?} do not serve:\n{}", cluster.describe()));
            }
            if waited > WAIT_TIME {
                let event = format!("the cluster waits for data:\n{}", cluster.describe());
                cluster.world.record_event(self.sim.elapsed(), event);
                return Ok(Service::WaitsForData);
            }
        }
        Ok(Service::Serves)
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

fn have_keys_expired(cluster: &Cluster) -> bool {
    let Some(store) = cluster.leader().and_then(|name| cluster.store(name)) else { return false };
    let (Ok(view), world) = (store.unchecked_view(), &cluster.world) else { return false };
    view.revision() >= world.acknowledged_revision.get()
        && world.expiring_keys.borrow().iter().rev().all(|key| view.get(key).is_none())
}
