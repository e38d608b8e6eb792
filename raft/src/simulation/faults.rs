//! Injects power losses and network partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use turmoil::Sim;

use crate::simulation::rng::{random_below, random_ms, with_probability};
use crate::simulation::world::{NODES, World};

/// A type of network partition between two nodes.
#[derive(Debug, Clone, Copy)]
enum PartitionKind {
    /// Messages are dropped in both directions.
    Bidirectional,
    /// Only messages from the first node are dropped.
    OneWay,
    /// Messages are delayed until the partition heals.
    Delayed,
}

/// The active faults and the times at which they end.
#[derive(Default)]
pub(super) struct Faults {
    next_fault_at: Duration,
    powered_off: BTreeMap<&'static str, Duration>,
    partitions: BTreeMap<(&'static str, &'static str), (PartitionKind, Duration)>,
}

impl Faults {
    /// Ends faults that are due, and occasionally starts a new one.
    pub(super) fn step(&mut self, sim: &mut Sim<'_>, world: &World) {
        let now = sim.elapsed();
        self.heal_expired_faults(now, sim, world);
        if now < self.next_fault_at {
            return;
        }
        self.next_fault_at = now + random_ms(50, 2000);
        match random_below(6) {
            // All nodes lose power and restart in random order.
            0 => {
                for name in NODES {
                    self.cut_power(name, now + random_ms(1, 3000), sim, world);
                }
            }
            1 | 2 => {
                let name = NODES[usize::try_from(random_below(3)).unwrap()];
                self.cut_power(name, now + random_ms(1, 3000), sim, world);
            }
            _ => {
                let first = usize::try_from(random_below(3)).unwrap();
                let pair =
                    (NODES[first], NODES[(first + 1 + usize::from(with_probability(50))) % 3]);
                if !self.partitions.contains_key(&pair)
                    && !self.partitions.contains_key(&(pair.1, pair.0))
                {
                    let kind = [
                        PartitionKind::Bidirectional,
                        PartitionKind::OneWay,
                        PartitionKind::Delayed,
                    ][usize::try_from(random_below(3)).unwrap()];
                    world.record_event(
                        now,
                        format_args!("{} and {} are partitioned: {kind:?}", pair.0, pair.1),
                    );
                    match kind {
                        PartitionKind::Bidirectional => sim.partition(pair.0, pair.1),
                        PartitionKind::OneWay => sim.partition_oneway(pair.0, pair.1),
                        PartitionKind::Delayed => sim.hold(pair.0, pair.1),
                    }
                    // Some partitions outlast the time for which a watch may be stale.
                    self.partitions.insert(
                        pair,
                        (
                            kind,
                            now + if with_probability(25) {
                                random_ms(5000, 8000)
                            } else {
                                random_ms(10, 4000)
                            },
                        ),
                    );
                }
            }
        }
    }

    /// Ends all faults.
    pub(super) fn heal_all(&mut self, sim: &mut Sim<'_>, world: &World) {
        self.heal_expired_faults(Duration::MAX, sim, world);
    }

    fn cut_power(&mut self, name: &'static str, until: Duration, sim: &mut Sim<'_>, world: &World) {
        if self.powered_off.insert(name, until).is_none() {
            world.record_event(sim.elapsed(), format_args!("{name} loses power"));
            sim.crash(name);
        }
    }

    fn heal_expired_faults(&mut self, now: Duration, sim: &mut Sim<'_>, world: &World) {
        for (name, _) in self.powered_off.extract_if(.., |_, until| *until <= now) {
            world.record_event(sim.elapsed(), format_args!("{name} restarts"));
            sim.bounce(name);
        }
        for ((first, second), (kind, _)) in
            self.partitions.extract_if(.., |_, (_, until)| *until <= now)
        {
            world.record_event(sim.elapsed(), format_args!("{first} and {second} are reconnected"));
            match kind {
                PartitionKind::Bidirectional => sim.repair(first, second),
                PartitionKind::OneWay => sim.repair_oneway(first, second),
                PartitionKind::Delayed => sim.release(first, second),
            }
        }
    }
}
