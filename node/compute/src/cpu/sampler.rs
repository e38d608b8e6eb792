//! Sums 100,000 random samples.
//!
//! **Generator.** Eight parallel xoshiro256++ generators (D. Blackman and S. Vigna, "Scrambled
//! linear pseudorandom number generators", ACM TOMS 47(4), 2021), each seeded with 256 bits from
//! the operating system. The probability that two overlap within the first 2^64 steps is below
//! 2^-180 (S. Vigna, "On the probability of overlap of random subsequences of pseudorandom number
//! generators", IPL 158, 2020). The generator passes BigCrush on all bits and needs no
//! multiplication, so it vectorizes at any width. ARS-5 on VAES measured 20% faster, but only on
//! CPUs with VAES.
//!
//! **Sampling.** One step yields 64 bytes. The low seven bits of each form a value in 0..=127, and
//! values above [`SAMPLE_MAX`] are rejected. The rest are uniform on 0..=100, with no modulo bias.
//! This uses seven of eight bits and 79% of the values. Taking two values from sixteen bits
//! (0..61206 = 6 · 101²) would reject fewer, but needs multiplications to separate them.
//!
//! **Termination.** The result is the sum of the first [`SAMPLES`] accepted values in byte order.
//! Complete steps are summed while they cannot overshoot, and the last 63 or fewer values are added
//! individually. The number of steps depends only on the number of rejected values, never on the
//! accepted values. The rest of the last step is discarded.

use rand::TryRng;
use rand::rngs::SysRng;

use crate::cpu::kernel::Kernel;
use crate::cpu::lanes::{LANES, Lanes, SAMPLE_MAX, STEP_VALUES, STEPS_MAX};

/// Number of samples in each sum.
pub const SAMPLES: u32 = 100_000;

/// A generator of random sums.
#[derive(Debug, Clone)]
pub struct Sampler {
    lanes: Lanes,
    kernel: Kernel,
}

impl Sampler {
    /// Creates a sampler seeded by the operating system, using the fastest kernel this CPU
    /// supports.
    ///
    /// # Errors
    /// Fails if the operating system cannot provide randomness.
    pub fn from_system() -> Result<Self, rand::rngs::SysError> {
        let lanes = Lanes::from_words(|| SysRng.try_next_u64())?;
        Ok(Self { lanes, kernel: Kernel::fastest() })
    }

    /// Creates a deterministic sampler on the given kernel.
    #[cfg(test)]
    pub(crate) fn from_seed(seed: u64, kernel: Kernel) -> Self {
        Self { lanes: Lanes::from_seed(seed), kernel }
    }

    /// Returns the sum of [`SAMPLES`] independent samples, each uniform on `0..=SAMPLE_MAX`.
    pub fn sum(&mut self) -> u32 {
        let (mut remaining, mut total) = (SAMPLES, 0);
        while remaining >= STEP_VALUES {
            let steps = (remaining / STEP_VALUES).min(STEPS_MAX);
            let block = self.kernel.run_block(&mut self.lanes, steps);
            total += block.sum;
            remaining -= steps * STEP_VALUES - block.rejected;
        }
        while remaining > 0 {
            let accepted = values(self.lanes.step()).filter(|value| *value <= SAMPLE_MAX);
            for value in accepted.take(remaining as usize) {
                total += u32::from(value);
                remaining -= 1;
            }
        }
        total
    }
}

/// Returns the values of a step in order, including rejected values.
fn values(step: [u64; LANES]) -> impl Iterator<Item = u8> {
    step.into_iter().flat_map(|word| word.to_le_bytes()).map(|byte| byte & 0x7f)
}

#[cfg(test)]
#[path = "statistics.rs"]
mod tests;
