//! The inner loop of [`Sampler::sum`](crate::cpu::sampler::Sampler::sum), implemented for
//! each instruction set.
//!
//! All kernels produce identical results from the same lanes and differ only in speed. A vector
//! kernel is checked against the portable kernel on the current CPU before use, so that a bug in a
//! rarely used kernel cannot cause wrong results.

use std::fmt;
use std::sync::OnceLock;

use crate::cpu::lanes::{
    Block, KernelFn, LANES, Lanes, SAMPLE_MAX, STEP_VALUES, STEPS_MAX, xoshiro_next,
};
#[cfg(target_arch = "x86_64")]
use crate::cpu::vector;

/// An implementation of the inner loop for an instruction set that this CPU supports.
#[derive(Clone, Copy)]
pub struct Kernel {
    name: &'static str,
    run: KernelFn,
}

impl Kernel {
    /// The kernel for any CPU. It processes eight bytes at a time in general-purpose registers.
    pub const PORTABLE: Self = Self { name: "portable", run: portable };

    /// Returns all kernels this CPU supports, fastest first and portable last.
    pub fn available() -> Vec<Self> {
        let kernels = [
            #[cfg(target_arch = "x86_64")]
            vector::avx512().map(|run| Self { name: "AVX-512", run }),
            #[cfg(target_arch = "x86_64")]
            vector::avx2().map(|run| Self { name: "AVX2", run }),
            Some(Self::PORTABLE),
        ];
        kernels.into_iter().flatten().collect()
    }

    /// Returns the fastest kernel whose output matches the portable kernel's.
    pub fn fastest() -> Self {
        static FASTEST: OnceLock<Kernel> = OnceLock::new();
        let choose = || {
            let mut kernels = Self::available().into_iter();
            kernels.find(|kernel| kernel.matches_portable()).unwrap_or(Self::PORTABLE)
        };
        *FASTEST.get_or_init(choose)
    }

    /// Runs up to [`STEPS_MAX`] steps.
    pub(super) fn run_block(self, lanes: &mut Lanes, steps: u32) -> Block {
        debug_assert!(steps <= STEPS_MAX);
        let block = (self.run)(lanes, steps);
        debug_assert!(block.rejected <= steps * STEP_VALUES);
        block
    }

    /// Returns whether this kernel produces the same sums and states as the portable kernel for
    /// several step counts.
    fn matches_portable(self) -> bool {
        // Any state with well-mixed bits will do.
        let mut lanes = Lanes::from_seed(0);
        let mut reference = lanes.clone();
        let agrees = [1, 2, 63, STEPS_MAX].into_iter().all(|steps| {
            self.run_block(&mut lanes, steps) == Self::PORTABLE.run_block(&mut reference, steps)
                && lanes == reference
        });
        if !agrees {
            tracing::error!(
                kernel = self.name,
                "this /cpu kernel produces wrong results on this CPU and is disabled"
            );
        }
        agrees
    }
}

impl fmt::Debug for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Processes one lane at a time so that its state stays in registers, and handles the eight bytes
/// of a word at once (L. Lamport, "Multiple byte processing with full-word instructions", CACM
/// 18(8), 1975).
fn portable(lanes: &mut Lanes, steps: u32) -> Block {
    let mut block = Block { sum: 0, rejected: 0 };
    for lane in 0..LANES {
        let mut words = lanes.0.map(|row| row[lane]);
        let mut remaining = steps;
        while remaining > 0 {
            let batch_words = remaining.min(WORDS_MAX);
            remaining -= batch_words;
            let (mut pairs, mut rejected) = (0, 0);
            for _ in 0..batch_words {
                let (accepted, above) = accept(xoshiro_next(&mut words));
                pairs += (accepted & EVEN_BYTES) + (accepted >> 8 & EVEN_BYTES);
                rejected += above;
            }
            block.sum += add_quarters(pairs);
            block.rejected += add_bytes(rejected);
        }
        for (row, word) in lanes.0.iter_mut().zip(words) {
            row[lane] = word;
        }
    }
    block
}

/// Maximum number of words to accumulate before the packed partial sums are reduced.
const WORDS_MAX: u32 = 31;

/// Number of values in a word.
const WORD_BYTES: u32 = 8;

/// Every other byte of a word: the low bytes of its 16-bit quarters.
const EVEN_BYTES: u64 = 0x00ff_00ff_00ff_00ff;

/// A 1 in each byte of a word.
const ONES: u64 = 0x0101_0101_0101_0101;

const _: () = {
    // The sum of all quarters fits into a quarter, and the number of rejected values into a byte.
    assert!(WORDS_MAX * WORD_BYTES * SAMPLE_MAX as u32 <= u16::MAX as u32);
    assert!(WORDS_MAX * WORD_BYTES <= u8::MAX as u32);
};

/// Takes the low seven bits of each byte. Returns the values, with those above [`SAMPLE_MAX`]
/// zeroed, and a word with a 1 in each rejected byte.
#[inline(always)]
fn accept(word: u64) -> (u64, u64) {
    let values = word & (0x7f * ONES);
    // Adding 27 carries values above 100 into the top bit of their byte, and no further.
    let top = (values + (127 - SAMPLE_MAX as u64) * ONES) & (0x80 * ONES);
    let above = top >> 7;
    // 0x80 - 0x01 = 0x7f: a mask for the seven bits of each rejected value.
    (values & !(top - above), above)
}

/// Returns the sum of the four 16-bit quarters, which must fit in 16 bits. The multiplication
/// accumulates it in the highest quarter.
#[allow(clippy::cast_possible_truncation, reason = "the shift leaves 16 bits")]
fn add_quarters(word: u64) -> u32 {
    (word.wrapping_mul(0x0001_0001_0001_0001) >> 48) as u32
}

/// Returns the sum of the eight bytes, which must fit in one byte.
#[allow(clippy::cast_possible_truncation, reason = "the shift leaves 8 bits")]
fn add_bytes(word: u64) -> u32 {
    (word.wrapping_mul(ONES) >> 56) as u32
}
