//! What happens to the nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use turmoil::Sim;

use crate::simulation::chance::{below, happens};
use crate::simulation::world::{NODES, World};

/// How two nodes are kept apart.
#[derive(Debug, Clone, Copy)]
enum Cut {
    /// What is sent is lost.
    Both,
    /// Only what the first sends.
    OneWay,
    /// What is sent arrives when it is over.
    Held,
}

/// What is going on, and until when.
#[derive(Default)]
pub(super) struct Faults {
    next: Duration,
    without_power: BTreeMap<&'static str, Duration>,
    cut: BTreeMap<(&'static str, &'static str), (Cut, Duration)>,
}

fn ms(from: u64, to: u64) -> Duration {
    Duration::from_millis(from + below(to - from))
}

impl Faults {
    /// Ends what is due, and begins something now and then.
    pub(super) fn go_on(&mut self, sim: &mut Sim<'_>, world: &World) {
        let now = sim.elapsed();
        self.end_before(now, sim, world);
        if now < self.next {
            return;
        }
        self.next = now + ms(50, 2000);
        match below(6) {
            // All of them, and back in any order.
            0 => {
                for name in NODES {
                    self.cut_power(name, now + ms(1, 3000), sim, world);
                }
            }
            1 | 2 => {
                let name = NODES[usize::try_from(below(3)).unwrap()];
                self.cut_power(name, now + ms(1, 3000), sim, world);
            }
            _ => {
                let one = usize::try_from(below(3)).unwrap();
                let pair = (NODES[one], NODES[(one + 1 + usize::from(happens(50))) % 3]);
                if !self.cut.contains_key(&pair) && !self.cut.contains_key(&(pair.1, pair.0)) {
                    let cut = [Cut::Both, Cut::OneWay, Cut::Held][usize::try_from(below(3)).unwrap()];
                    world.note(now, format_args!("{} and {} are apart: {cut:?}", pair.0, pair.1));
                    match cut {
                        Cut::Both => sim.partition(pair.0, pair.1),
                        Cut::OneWay => sim.partition_oneway(pair.0, pair.1),
                        Cut::Held => sim.hold(pair.0, pair.1),
                    }
                    // Some partitions outlast the time for which a watch may be stale.
                    self.cut
                        .insert(pair, (cut, now + if happens(25) { ms(5000, 8000) } else { ms(10, 4000) }));
                }
            }
        }
    }

    /// Ends everything.
    pub(super) fn end(&mut self, sim: &mut Sim<'_>, world: &World) {
        self.end_before(Duration::MAX, sim, world);
    }

    fn cut_power(&mut self, name: &'static str, until: Duration, sim: &mut Sim<'_>, world: &World) {
        if self.without_power.insert(name, until).is_none() {
            world.note(sim.elapsed(), format_args!("{name} loses its power"));
            sim.crash(name);
        }
    }

    fn end_before(&mut self, now: Duration, sim: &mut Sim<'_>, world: &World) {
        for (name, _) in self.without_power.extract_if(.., |_, until| *until <= now) {
            world.note(sim.elapsed(), format_args!("{name} has power"));
            sim.bounce(name);
        }
        for ((one, other), (cut, _)) in self.cut.extract_if(.., |_, (_, until)| *until <= now) {
            world.note(sim.elapsed(), format_args!("{one} and {other} are together"));
            match cut {
                Cut::Both => sim.repair(one, other),
                Cut::OneWay => sim.repair_oneway(one, other),
                Cut::Held => sim.release(one, other),
            }
        }
    }
}
