//! Starts and ends overlapping faults. Each seed has its own mix of them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use hearthdb_storage::log::simulated::set_fsync_delay;
use turmoil::Sim;

use crate::simulation::cluster::{Cluster, Name};
use crate::simulation::damage::DiskDamage;
use crate::simulation::net::set_blocked;
use crate::simulation::rng::{choose, random_below, random_ms, with_probability};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Stopped(Name),
    SlowDisk(Name),
    /// The node is short of memory, and now and then pauses the writes that allocate.
    ShortOfMemory(Name),
    /// The packets from the first node to the second are dropped.
    Partition(Name, Name),
    /// The first node cannot use connections that it opens to the second.
    Firewall(Name, Name),
    /// The packets between the nodes are delivered only when the fault ends.
    Delay(Name, Name),
}

impl Fault {
    fn excludes(self, other: Self) -> bool {
        match (self, other) {
            // In turmoil, delays and partitions overwrite the same state of a link.
            (Self::Delay(a, b), Self::Delay(c, d) | Self::Partition(c, d))
            | (Self::Partition(a, b), Self::Delay(c, d)) => (a, b) == (c, d) || (a, b) == (d, c),
            _ => self == other,
        }
    }
}

pub(super) struct Nemesis {
    cluster: Rc<Cluster>,
    pub(super) damage: DiskDamage,
    names: Vec<Name>,
    /// The active faults, and the times at which they end.
    active: BTreeMap<Fault, Duration>,
    next_fault_at: Duration,
    interval_ms_max: u64,
    /// Probability that a node's files are damaged when it stops, in percent.
    damage_percent: u64,
    /// Whether files may be damaged at all.
    may_damage: bool,
}

impl Nemesis {
    pub(super) fn new(cluster: Rc<Cluster>) -> Self {
        let names = cluster.names();
        Self {
            damage: DiskDamage::new(Rc::clone(&cluster)),
            cluster,
            names,
            active: BTreeMap::new(),
            next_fault_at: Duration::ZERO,
            interval_ms_max: choose(&[1000, 2000, 4000]),
            damage_percent: 0,
            may_damage: false,
        }
    }

    /// Adds damage to files to the later faults.
    pub(super) fn allow_damage(&mut self) {
        (self.may_damage, self.damage_percent) = (true, choose(&[0, 20, 35, 50]));
    }

    pub(super) fn step(&mut self, sim: &mut Sim<'_>) {
        let now = sim.elapsed();
        self.end_faults(sim, |_, until| until <= now);
        // A node that is starting may be in the middle of a repair.
        let name = choose(&self.names);
        let is_repairing = self.cluster.node(name).is_damaged
            && self.cluster.store(name).is_none_or(|store| !store.status().is_caught_up);
        if is_repairing && random_below(150) == 0 {
            self.begin(Fault::Stopped(name), random_ms(1, 300), sim);
        }
        if self.active.contains_key(&Fault::ShortOfMemory(name)) && random_below(10) == 0 {
            self.set_memory_pressure(name, true);
        }
        if now < self.next_fault_at {
            return;
        }
        self.next_fault_at = now + random_ms(1, self.interval_ms_max);
        let duration = random_ms(1, choose(&[1000, 4000, 15_000]));
        // In addition, so that the other faults are no rarer.
        if with_probability(25) {
            let short = choose(&[name, self.cluster.leader().unwrap_or(name)]);
            self.begin(Fault::ShortOfMemory(short), random_ms(1, 8000), sim);
        }
        match random_below(10) {
            0 | 1 => {
                for name in self.names.clone() {
                    self.begin(Fault::Stopped(name), random_ms(1, 3000), sim);
                }
                if self.may_damage && with_probability(50) {
                    self.damage.leave_one_copy(name, now);
                    self.damage.damage_a_file(name, now);
                }
            }
            2..5 => self.begin(Fault::Stopped(name), duration, sim),
            5 => self.begin(Fault::SlowDisk(name), duration, sim),
            6 | 7 if self.damage_percent > 0 => self.damage.damage_a_file(name, now),
            _ => self.partition(name, choose(&self.names), duration, sim),
        }
    }

    /// Starts and connects the nodes of `core`, and adds permanent faults around them.
    pub(super) fn freeze_outside(&mut self, core: &BTreeSet<Name>, sim: &mut Sim<'_>) {
        self.end_faults(sim, |fault, _| match fault {
            Fault::Stopped(name) => core.contains(name),
            Fault::SlowDisk(_) => false,
            // A leader outside the core would refuse its writes, and no real shortage lasts.
            Fault::ShortOfMemory(_) => true,
            Fault::Partition(from, to) | Fault::Firewall(from, to) | Fault::Delay(from, to) => {
                core.contains(from) && core.contains(to)
            }
        });
        let are_all_disks_slow = with_probability(20);
        for name in self.names.clone() {
            if are_all_disks_slow {
                self.begin(Fault::SlowDisk(name), Duration::ZERO, sim);
            }
            for other in self.names.clone() {
                if !core.contains(name) && with_probability(50) {
                    self.partition(name, other, Duration::ZERO, sim);
                }
            }
        }
    }

    /// Stops a node for `duration`, and starts no random fault meanwhile.
    pub(super) fn stop(&mut self, name: Name, duration: Duration, sim: &mut Sim<'_>) {
        self.begin(Fault::Stopped(name), duration, sim);
        self.next_fault_at = self.next_fault_at.max(sim.elapsed() + duration);
    }

    pub(super) fn heal(&mut self, sim: &mut Sim<'_>) {
        self.end_faults(sim, |_, _| true);
    }

    /// A node that is short pauses its writes in two of three calls.
    fn set_memory_pressure(&self, name: Name, is_short: bool) {
        if let Some(store) = self.cluster.store(name) {
            store.set_memory_pressure(is_short, is_short && with_probability(67));
        }
    }

    fn partition(&mut self, a: Name, b: Name, duration: Duration, sim: &mut Sim<'_>) {
        let kind = match random_below(10) {
            0..6 => Fault::Partition,
            6..8 => Fault::Firewall,
            _ => Fault::Delay,
        };
        let kinds = [kind(a, b), kind(b, a)];
        if a != b {
            // The two may be the same.
            self.begin(choose(&kinds), duration, sim);
            self.begin(choose(&kinds), duration, sim);
        }
    }

    fn begin(&mut self, fault: Fault, duration: Duration, sim: &mut Sim<'_>) {
        let now = sim.elapsed();
        if self.active.keys().any(|active| active.excludes(fault)) {
            return;
        }
        self.active.insert(fault, now + duration);
        self.cluster.world.record_event(now, format_args!("{fault:?} begins"));
        match fault {
            Fault::Stopped(name) => {
                sim.crash(name);
                self.cluster.node(name).has_process = false;
                if self.may_damage && with_probability(25) {
                    self.damage.lose_page_cache(name, now);
                }
                while with_probability(self.damage_percent) {
                    self.damage.damage_a_file(name, now);
                }
            }
            Fault::SlowDisk(name) => {
                set_fsync_delay(&self.cluster.data_dir(name), random_ms(100, 1000))
            }
            Fault::ShortOfMemory(name) => self.set_memory_pressure(name, true),
            Fault::Partition(from, to) => sim.partition_oneway(from, to),
            Fault::Firewall(from, to) => set_blocked(sim, from, to, true),
            Fault::Delay(a, b) => sim.hold(a, b),
        }
    }

    fn end_faults(&mut self, sim: &mut Sim<'_>, is_over: impl Fn(Fault, Duration) -> bool) {
        let ended = self.active.extract_if(.., |fault, until| is_over(*fault, *until));
        for (fault, _) in Vec::from_iter(ended) {
            self.cluster.world.record_event(sim.elapsed(), format_args!("{fault:?} ends"));
            match fault {
                Fault::Stopped(name) => sim.bounce(name),
                Fault::SlowDisk(name) => {
                    set_fsync_delay(&self.cluster.data_dir(name), Duration::ZERO)
                }
                Fault::ShortOfMemory(name) => self.set_memory_pressure(name, false),
                Fault::Partition(from, to) => sim.repair_oneway(from, to),
                Fault::Firewall(from, to) => set_blocked(sim, from, to, false),
                Fault::Delay(a, b) => sim.release(a, b),
            }
        }
    }
}
