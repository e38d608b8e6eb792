//! The operator as a fault: empty, old and swapped directories, changed addresses, membership
//! changes, and the next step at the moment that a node is ready.
//!
//! The procedures precede all damage to files, because an operator who empties one disk while
//! another is damaged may destroy the last copy of a write.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearthdb_storage::log::simulated::set_fsync_delay;
use tokio::time::sleep;

use crate::messages::member_change::{Change, ChangeMode, ChangeRequest};
use crate::messages::member_change_error::Risk;
use crate::simulation::WALL_CLOCK_SKEW;
use crate::simulation::clients::now;
use crate::simulation::cluster::{Cluster, Name};
use crate::simulation::damage::read_files;
use crate::simulation::history::Observation;
use crate::simulation::net::set_blocked;
use crate::simulation::node::SECOND_CLUSTER_KEY;
use crate::simulation::phases::Run;
use crate::simulation::rng::{choose, random_ms, shuffled, with_probability};
use crate::store::RaftStore;

/// Time within which a second cluster must stop once a member of the first can reach it.
const SUPERSEDE_TIMEOUT: Duration = Duration::from_secs(30);

/// A sequence of the operator's steps. Each ends with every node on its own disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Procedure {
    /// Starts the cluster during faults, and moves the nodes to new addresses. The last node
    /// usually joins only in the next phase.
    BootstrapAndMove,
    /// Gives one node after another an empty disk.
    ReplaceDisks,
    /// Starts the initial members without their disks, and then connects a member that has data.
    FormSecondCluster,
    /// Starts the initial members without their disks, and mounts these under the running nodes.
    MountLate,
    /// Starts a node from an old copy of its directory, and two nodes from each other's.
    ConfuseDisks,
}

impl Procedure {
    pub(super) const ALL: [Self; 5] = [
        Self::BootstrapAndMove,
        Self::ReplaceDisks,
        Self::FormSecondCluster,
        Self::MountLate,
        Self::ConfuseDisks,
    ];

    /// The procedures take turns, so that a few consecutive seeds are certain to cover them all.
    pub(super) fn of_seed(seed: u64) -> Self {
        Self::ALL[usize::try_from(seed % Self::ALL.len() as u64).unwrap()]
    }
}

impl Run {
    pub(super) fn perform(&mut self, procedure: Procedure) -> Result<(), String> {
        self.record(format_args!("begins {procedure:?}"));
        if procedure != Procedure::BootstrapAndMove {
            self.wait_ready(&self.cluster.names())?;
            self.wait(random_ms(500, 3000))?;
        }
        match procedure {
            Procedure::BootstrapAndMove => self.bootstrap_and_move(),
            Procedure::ReplaceDisks => self.replace_disks(),
            Procedure::FormSecondCluster => self.supersede_second_cluster(),
            Procedure::MountLate => self.mount_late(),
            Procedure::ConfuseDisks => {
                self.restore_old_copy()?;
                self.swap_disks()
            }
        }
    }

    fn replace_disks(&mut self) -> Result<(), String> {
        self.sometimes_inject_faults();
        for name in shuffled(self.cluster.names()) {
            // The new node then waits for the others at each step of its replacement.
            self.slow_down_disks(150);
            set_fsync_delay(&self.cluster.data_dir(name), Duration::ZERO);
            let old_id = self.cluster.member_id(name);
            self.stop(&[name])?;
            self.switch_disk(name);
            self.start(&[name]);
            self.wait_ready(&[name])?;
            let is_committed = self.cluster.member_id(name) != old_id;
            let observation = Observation::ReplacementReady { is_committed };
            self.cluster.world.check_invariants(|it| it.check_observation(name, &observation));
        }
        self.slow_down_disks(1);
        // A retired disk must not disturb the cluster.
        let name = choose(&self.cluster.names());
        self.stop(&[name])?;
        self.mount_wrong_disk(name);
        self.start(&[name]);
        self.wait(random_ms(500, 3000))?;
        self.restart_on_own_disks(&[name])
    }

    /// Returns the nodes of the second cluster, which the remaining member of the first cannot call.
    fn form_second_cluster(&mut self) -> Result<Vec<Name>, String> {
        let names = Vec::from_iter(self.cluster.initial_members());
        self.stop(&names)?;
        if with_probability(30) {
            self.stop(&[self.joiner])?;
        }
        for name in &names {
            set_blocked(&self.sim, self.joiner, name, true);
            self.mount_wrong_disk(name);
        }
        self.start(&names);
        self.wait_ready(&names)?;
        self.wait(random_ms(500, 2000))?;
        self.expect("a write to the second cluster", |cluster| {
            names.iter().all(|name| has_second_cluster_data(&cluster.data_dir(name)))
        })?;
        // Among the nodes of another cluster, this member may refuse to start.
        self.cluster.node(self.joiner).has_wrong_disk = true;
        Ok(names)
    }

    fn connect_joiner(&mut self) {
        for name in self.cluster.initial_members() {
            set_blocked(&self.sim, self.joiner, name, false);
        }
        self.start(&[self.joiner]);
    }

    fn supersede_second_cluster(&mut self) -> Result<(), String> {
        let names = self.form_second_cluster()?;
        self.connect_joiner();
        if with_probability(40) {
            self.record("sets the clocks ahead by an hour");
            WALL_CLOCK_SKEW.set(Duration::from_secs(3600));
            self.wait(Duration::from_secs(5))?;
            WALL_CLOCK_SKEW.set(Duration::ZERO);
            for name in &names {
                let has_exited = self.cluster.node(name).exit_reason.is_some();
                let observation = Observation::CalledAfterFirstHour { has_exited };
                self.cluster.world.check_invariants(|it| it.check_observation(name, &observation));
            }
        }
        self.sometimes_inject_faults();
        self.wait_until(SUPERSEDE_TIMEOUT, |cluster| {
            names.iter().all(|name| cluster.node(name).is_superseded)
        })?;
        for name in &names {
            let observation = Observation::CalledByOlderCluster {
                is_superseded: self.cluster.node(name).is_superseded,
                has_data: has_second_cluster_data(&self.cluster.data_dir(name)),
            };
            self.cluster.world.check_invariants(|it| it.check_observation(name, &observation));
        }
        self.restart_on_own_disks(&names)
    }

    fn mount_late(&mut self) -> Result<(), String> {
        let names = self.form_second_cluster()?;
        self.sometimes_inject_faults();
        let pause_ms_max = choose(&[1, 2000]);
        for name in shuffled(names.clone()) {
            self.switch_disk(name);
            // The next process owns these files.
            if self.cluster.node(name).has_process {
                self.protect_files(name);
            }
            self.wait(random_ms(0, pause_ms_max))?;
        }
        self.wait(random_ms(0, choose(&[100, 6000])))?;
        self.stop(&names)?;
        self.start(&names);
        self.connect_joiner();
        self.wait_recovered()
    }

    /// Rolls a follower back. Only the same leader can detect that, so there are no other faults.
    fn restore_old_copy(&mut self) -> Result<(), String> {
        self.expect("a leader", |cluster| cluster.leader().is_some())?;
        let leader = self.cluster.leader().unwrap();
        let name = shuffled(self.cluster.names()).into_iter().find(|it| *it != leader).unwrap();
        for (file, contents) in read_files(&self.cluster.data_dir(name)) {
            let path = self.other_disk(name).join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        let copied = self.cluster.node(leader).internals;
        self.expect("more writes", |cluster| {
            cluster.node(name).internals.applied_index > copied.last_log_index + 20
        })?;
        // The follower applies entries before it has synced and acknowledged them.
        self.wait(Duration::from_secs(1))?;
        self.stop(&[name])?;
        self.mount_wrong_disk(name);
        self.start(&[name]);
        self.expect("the rejection of an old directory", |cluster| {
            cluster.node(name).exit_reason.is_some()
                || cluster.node(leader).internals.term > copied.term
        })?;
        self.stop(&[name])?;
        fs::remove_dir_all(self.cluster.data_dir(name)).unwrap();
        self.start(&[name]);
        self.wait_recovered()
    }

    fn swap_disks(&mut self) -> Result<(), String> {
        self.sometimes_inject_faults();
        let names = &shuffled(self.cluster.names())[..2];
        let paths = [names[0], names[1]].map(|name| self.cluster.data_dir(name));
        // The first node is still running when the other's directory replaces its own.
        self.stop(&names[1..])?;
        self.record(format_args!("swaps the disks of {names:?}"));
        exchange(&paths[0], &paths[1]);
        self.cluster.node(names[0]).has_wrong_disk = true;
        self.protect_files(names[0]);
        self.wait(random_ms(0, 3000))?;
        self.stop(names)?;
        for name in names {
            self.cluster.node(name).has_wrong_disk = true;
            self.protect_files(name);
        }
        self.start(names);
        self.expect("the rejection of swapped directories", |cluster| {
            names.iter().all(|name| cluster.node(name).exit_reason.is_some())
        })?;
        self.stop(names)?;
        exchange(&paths[0], &paths[1]);
        self.start(names);
        self.wait_recovered()
    }

    fn bootstrap_and_move(&mut self) -> Result<(), String> {
        self.cluster.node(self.joiner).is_disabled = with_probability(70);
        let mut all = shuffled(self.cluster.names());
        all.retain(|name| !self.cluster.node(name).is_disabled);
        self.inject_faults(random_ms(1000, 10_000));
        self.wait_ready(&all)?;
        self.sometimes_inject_faults();
        for names in all.chunks(choose(&[1, 1, all.len()])) {
            self.stop(names)?;
            for name in names {
                self.cluster.node(name).port += 1;
            }
            self.start(names);
            self.wait_ready(names)?;
        }
        Ok(())
    }

    /// Gives each node a random fsync delay below `delay_ms_max`.
    fn slow_down_disks(&self, delay_ms_max: u64) {
        for name in self.cluster.names() {
            set_fsync_delay(&self.cluster.data_dir(name), random_ms(0, delay_ms_max));
        }
    }

    fn sometimes_inject_faults(&mut self) {
        if with_probability(60) {
            self.inject_faults(random_ms(2000, 12_000));
        }
    }

    /// Kills the nodes or shuts them down, and waits until their processes have ended.
    fn stop(&mut self, names: &[Name]) -> Result<(), String> {
        let is_kill = with_probability(60);
        self.record(format_args!("{} {names:?}", if is_kill { "kills" } else { "stops" }));
        for name in names {
            self.cluster.node(name).is_disabled = true;
            if is_kill && self.sim.is_host_running(*name) {
                self.sim.bounce(*name);
            }
        }
        self.expect("a shutdown", |cluster| names.iter().all(|it| !cluster.node(it).has_process))?;
        for name in names {
            self.cluster.check_foreign_files(name);
        }
        Ok(())
    }

    fn start(&self, names: &[Name]) {
        self.record(format_args!("starts {names:?}"));
        for name in names {
            let mut node = self.cluster.node(name);
            (node.is_disabled, node.exit_reason) = (false, None);
        }
    }

    /// Returns in the tick in which the last of the nodes first reports that it is ready.
    fn wait_ready(&mut self, names: &[Name]) -> Result<(), String> {
        for name in names {
            self.cluster.node(name).is_awaited = true;
        }
        self.expect(&format!("the readiness of {names:?}"), |cluster| {
            names.iter().all(|name| !cluster.node(name).is_awaited)
        })
    }

    /// Waits until all nodes are ready. From then on, none has a reason to exit.
    fn wait_recovered(&mut self) -> Result<(), String> {
        self.wait_ready(&self.cluster.names())?;
        for node in self.cluster.nodes.borrow_mut().values_mut() {
            node.has_wrong_disk = false;
        }
        Ok(())
    }

    fn mount_wrong_disk(&self, name: Name) {
        self.switch_disk(name);
        self.cluster.node(name).has_wrong_disk = true;
    }

    fn restart_on_own_disks(&mut self, names: &[Name]) -> Result<(), String> {
        self.stop(names)?;
        for name in names {
            self.switch_disk(name);
        }
        self.start(names);
        self.wait_recovered()
    }

    /// Returns the path of the node's unmounted disk, which is empty at first.
    fn other_disk(&self, name: Name) -> PathBuf {
        self.cluster.data_dir(name).with_extension("unmounted")
    }

    /// Exchanges the node's two disks. As with a mount, open files stay on the previous one.
    fn switch_disk(&self, name: Name) {
        self.record(format_args!("switches the disk of {name}"));
        fs::create_dir_all(self.other_disk(name)).unwrap();
        exchange(&self.cluster.data_dir(name), &self.other_disk(name));
    }

    /// Requires the files at the node's path to be the same when its process has ended.
    fn protect_files(&self, name: Name) {
        self.cluster.node(name).foreign_files = Some(read_files(&self.cluster.data_dir(name)));
    }

    fn record(&self, step: impl std::fmt::Display) {
        self.cluster.world.record_event(self.sim.elapsed(), format_args!("the operator {step}"));
    }
}

fn exchange(a: &Path, b: &Path) {
    let temporary = &*a.with_extension("moving");
    for (from, to) in [(a, temporary), (b, a), (temporary, b)] {
        fs::rename(from, to).unwrap();
    }
}

fn has_second_cluster_data(dir: &Path) -> bool {
    read_files(dir).values().any(|it| String::from_utf8_lossy(it).contains(SECOND_CLUSTER_KEY))
}

/// Requests random membership changes, and keeps at least three voters.
pub(super) async fn reconfigure(name: Name, store: &RaftStore, cluster: &Cluster) -> ! {
    loop {
        sleep(random_ms(1, 5000)).await;
        if !cluster.may_reconfigure.get() || cluster.is_change_in_flight() {
            continue;
        }
        let members = store.local_members();
        let member = choose(&cluster.names()).to_owned();
        let change = match members.iter().filter(|(_, _, is_voter)| *is_voter).count() {
            _ if with_probability(20) => Change::Transfer { to: Some(member) },
            4.. if with_probability(15) => Change::Remove { member },
            4.. if with_probability(50) => Change::Demote { member },
            _ => Change::Promote { member },
        };
        let accepted = Some(choose(&[Risk::EvenVoters, Risk::Quorum]));
        let request = ChangeRequest { change, accepted, mode: ChangeMode::Apply };
        cluster.node(name).is_reconfiguring = true;
        if store.change_membership(&request).await.is_ok() {
            cluster.world.record_event(now(), format_args!("{:?}", request.change));
        }
        cluster.node(name).is_reconfiguring = false;
    }
}
