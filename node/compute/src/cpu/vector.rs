//! The AVX2 and AVX-512 kernels.
//!
//! Calling a function compiled for an instruction set is `unsafe`, because the CPU must support it.
//! Such calls are confined to the two functions that detect the CPU features first, and the kernels
//! are not reachable in any other way.
#![allow(unsafe_code, reason = "instruction sets are checked at run time")]

use std::arch::is_x86_feature_detected;
use std::arch::x86_64::*;

use crate::cpu::lanes::{Block, KernelFn, Lanes, SAMPLE_MAX};

/// Returns the AVX-512 kernel if this CPU supports AVX-512F and AVX-512VL.
pub(super) fn avx512() -> Option<KernelFn> {
    let run: KernelFn = |lanes, steps| {
        // SAFETY: this closure is returned only if the required CPU features were detected.
        unsafe { avx512_block(lanes, steps) }
    };
    (is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512vl")).then_some(run)
}

/// Returns the AVX2 kernel if this CPU supports AVX2.
pub(super) fn avx2() -> Option<KernelFn> {
    let run: KernelFn = |lanes, steps| {
        // SAFETY: this closure is returned only if the required CPU feature was detected.
        unsafe { avx2_block(lanes, steps) }
    };
    is_x86_feature_detected!("avx2").then_some(run)
}

/// Mask for the seven bits of a value.
const VALUE_BITS: i8 = 0x7f;
const SAMPLE_MAX_I8: i8 = SAMPLE_MAX as i8;

/// Defines a kernel that processes four lanes in each of two vectors, so that work on one hides the
/// latency of the other.
macro_rules! define_kernel {
    ($name:ident, $features:literal) => {
        #[target_feature(enable = $features)]
        fn $name(lanes: &mut Lanes, steps: u32) -> Block {
            let mut state: [[__m256i; 4]; 2] = std::array::from_fn(|half| {
                lanes.0.each_ref().map(|row| {
                    // SAFETY: the row is 64 bytes, each half reads 32 of them, and the load needs
                    // no alignment.
                    unsafe { _mm256_loadu_si256(row.as_ptr().add(half * 4).cast()) }
                })
            });
            let zero = _mm256_setzero_si256();
            let (bits, max) = (_mm256_set1_epi8(VALUE_BITS), _mm256_set1_epi8(SAMPLE_MAX_I8));
            let mut sums = zero;
            // Each byte counts the rejected values at its position, at most STEPS_MAX.
            let mut rejected = [zero; 2];
            for _ in 0..steps {
                let mut accepted = [zero; 2];
                for ((accepted, rejected), state) in
                    accepted.iter_mut().zip(&mut rejected).zip(&mut state)
                {
                    let [s0, s1, s2, s3] = *state;
                    let sum = _mm256_add_epi64(s0, s3);
                    let rotated =
                        _mm256_or_si256(_mm256_slli_epi64::<23>(sum), _mm256_srli_epi64::<41>(sum));
                    let result = _mm256_add_epi64(rotated, s0);
                    let t = _mm256_slli_epi64::<17>(s1);
                    let s2 = _mm256_xor_si256(s2, s0);
                    let s3 = _mm256_xor_si256(s3, s1);
                    let s1 = _mm256_xor_si256(s1, s2);
                    let s0 = _mm256_xor_si256(s0, s3);
                    let s2 = _mm256_xor_si256(s2, t);
                    let s3 =
                        _mm256_or_si256(_mm256_slli_epi64::<45>(s3), _mm256_srli_epi64::<19>(s3));
                    *state = [s0, s1, s2, s3];

                    let values = _mm256_and_si256(result, bits);
                    // All ones, which is -1, where a value is rejected.
                    let above = _mm256_cmpgt_epi8(values, max);
                    *rejected = _mm256_sub_epi8(*rejected, above);
                    *accepted = _mm256_andnot_si256(above, values);
                }
                // The sum of two accepted values fits in a byte.
                sums = _mm256_add_epi64(
                    sums,
                    _mm256_sad_epu8(_mm256_add_epi8(accepted[0], accepted[1]), zero),
                );
            }
            for (half, state) in state.into_iter().enumerate() {
                for (row, vector) in lanes.0.iter_mut().zip(state) {
                    // SAFETY: the row is 64 bytes, each half writes 32 of them, and the store needs
                    // no alignment.
                    unsafe { _mm256_storeu_si256(row.as_mut_ptr().add(half * 4).cast(), vector) };
                }
            }
            let rejected = rejected.map(|counts| _mm256_sad_epu8(counts, zero));
            Block {
                sum: horizontal_sum(sums),
                rejected: horizontal_sum(_mm256_add_epi64(rejected[0], rejected[1])),
            }
        }
    };
}

define_kernel!(avx2_block, "avx2");
// With AVX-512, each rotation compiles to one instruction, and the state stays in registers. The
// vectors remain 256 bits wide: wider ones lower the clock of some Xeons, for all work on the core.
define_kernel!(avx512_block, "avx512f,avx512vl");

#[target_feature(enable = "avx2")]
fn horizontal_sum(sums: __m256i) -> u32 {
    sum_parts(&[
        _mm256_extract_epi64::<0>(sums),
        _mm256_extract_epi64::<1>(sums),
        _mm256_extract_epi64::<2>(sums),
        _mm256_extract_epi64::<3>(sums),
    ])
}

/// Adds a block's partial sums, which cover at most 255 steps of 64 values, each at most 127.
#[allow(clippy::cast_possible_truncation, reason = "the sum is below 2^21")]
fn sum_parts(parts: &[i64]) -> u32 {
    parts.iter().sum::<i64>().cast_unsigned() as u32
}
