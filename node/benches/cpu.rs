//! `cargo bench -p hearth-node --bench cpu`: measures the time to compute one `/cpu` result with
//! each instruction set this CPU supports, and with a naive loop. Reports the fastest of several
//! rounds to exclude noise.

use std::hint::black_box;
use std::time::{Duration, Instant};

use hearth_node::compute::cpu::kernel::Kernel;
use hearth_node::compute::cpu::lanes::SAMPLE_MAX;
use hearth_node::compute::cpu::sampler::{SAMPLES, Sampler};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

const ROUNDS: u32 = 40;
const SUMS_PER_ROUND: u32 = 200;

fn main() {
    let naive = {
        let mut rng = rand::rng();
        measure_fastest(20, || {
            (0..SAMPLES).map(|_| u32::from(rng.random_range(0..=SAMPLE_MAX))).sum()
        })
    };
    let fast = {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        measure_fastest(20, || {
            (0..SAMPLES).map(|_| u32::from(rng.random_range(0..=SAMPLE_MAX))).sum()
        })
    };
    println!("{SAMPLES} samples in 0..={SAMPLE_MAX}, one thread   µs per sum");
    let print = |name: &str, elapsed: Duration| {
        println!("{name:<36} {:>12.2}", elapsed.as_secs_f64() * 1e6)
    };
    print("loop, rand's default generator", naive);
    print("loop, xoshiro256++", fast);
    for kernel in Kernel::available().into_iter().rev() {
        let mut sampler = Sampler::from_seed(1, kernel);
        print(kernel.name(), measure_fastest(SUMS_PER_ROUND, || sampler.sum()));
    }
    println!("this node would use {}", Kernel::fastest().name());
}

fn measure_fastest(count: u32, mut sum: impl FnMut() -> u32) -> Duration {
    let mut best = Duration::MAX;
    for _ in 0..ROUNDS {
        let started = Instant::now();
        for _ in 0..count {
            black_box(sum());
        }
        best = best.min(started.elapsed() / count);
    }
    best
}
