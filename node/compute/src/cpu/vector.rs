//! The AVX2 and AVX-512 kernels.
//!
//! Calling a function compiled for an instruction set is `unsafe`, because the CPU must support it.
//! Such calls are confined to the two functions that detect the CPU features first, and the kernels
//! are not reachable in any other way.
#![allow(unsafe_code, reason = "instruction sets are checked at run time")]

use std::arch::is_x86_feature_detected;
use std::arch::x86_64::*;

use crate::cpu::lanes::{Block, KernelFn, LANES, Lanes, SAMPLE_MAX};

/// Returns the AVX-512 kernel if this CPU supports AVX-512F, AVX-512BW and POPCNT.
pub(super) fn avx512() -> Option<KernelFn> {
    let run: KernelFn = |lanes, steps| {
        // SAFETY: this closure is returned only if the required CPU features were detected.
        unsafe { avx512_block(lanes, steps) }
    };
    (is_x86_feature_detected!("avx512f")
        && is_x86_feature_detected!("avx512bw")
        && is_x86_feature_detected!("popcnt"))
    .then_some(run)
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

/// Processes all eight lanes in one vector.
#[target_feature(enable = "avx512f,avx512bw,popcnt")]
fn avx512_block(lanes: &mut Lanes, steps: u32) -> Block {
    let load = |row: &[u64; LANES]| {
        let [a, b, c, d, e, f, g, h] = row.map(u64::cast_signed);
        _mm512_set_epi64(h, g, f, e, d, c, b, a)
    };
    let [mut s0, mut s1, mut s2, mut s3] = lanes.0.each_ref().map(load);
    let zero = _mm512_setzero_si512();
    let (bits, max) = (_mm512_set1_epi8(VALUE_BITS), _mm512_set1_epi8(SAMPLE_MAX_I8));
    let (mut sums, mut accepted_count) = (zero, 0);
    // Adds the accepted values of one step to `bytes`.
    let mut step = |bytes| {
        let result = _mm512_add_epi64(_mm512_rol_epi64::<23>(_mm512_add_epi64(s0, s3)), s0);
        let t = _mm512_slli_epi64::<17>(s1);
        s2 = _mm512_xor_si512(s2, s0);
        s3 = _mm512_xor_si512(s3, s1);
        s1 = _mm512_xor_si512(s1, s2);
        s0 = _mm512_xor_si512(s0, s3);
        s2 = _mm512_xor_si512(s2, t);
        s3 = _mm512_rol_epi64::<45>(s3);

        let values = _mm512_and_si512(result, bits);
        let accept_mask = _mm512_cmple_epi8_mask(values, max);
        accepted_count += accept_mask.count_ones();
        _mm512_mask_add_epi8(bytes, accept_mask, bytes, values)
    };
    for _ in 0..steps / 2 {
        // The sum of two accepted values fits in a byte.
        let first = step(zero);
        sums = _mm512_add_epi64(sums, _mm512_sad_epu8(step(first), zero));
    }
    if steps % 2 == 1 {
        sums = _mm512_add_epi64(sums, _mm512_sad_epu8(step(zero), zero));
    }
    for (row, vector) in lanes.0.iter_mut().zip([s0, s1, s2, s3]) {
        // SAFETY: the row and the vector are both 64 bytes, and the store needs no alignment.
        unsafe { _mm512_storeu_si512(row.as_mut_ptr().cast(), vector) };
    }
    Block {
        sum: sum_parts(&[_mm512_reduce_add_epi64(sums)]),
        rejected: steps * 64 - accepted_count,
    }
}

/// Processes four lanes in each of two vectors, so that work on one hides the latency of the other.
#[target_feature(enable = "avx2")]
fn avx2_block(lanes: &mut Lanes, steps: u32) -> Block {
    let mut state: [[__m256i; 4]; 2] = std::array::from_fn(|half| {
        lanes.0.each_ref().map(|row| {
            // SAFETY: the row is 64 bytes, each half reads 32 of them, and the load needs no
            // alignment.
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
        for ((accepted, rejected), state) in accepted.iter_mut().zip(&mut rejected).zip(&mut state)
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
            let s3 = _mm256_or_si256(_mm256_slli_epi64::<45>(s3), _mm256_srli_epi64::<19>(s3));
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
            // SAFETY: the row is 64 bytes, each half writes 32 of them, and the store needs no
            // alignment.
            unsafe { _mm256_storeu_si256(row.as_mut_ptr().add(half * 4).cast(), vector) };
        }
    }
    let rejected = rejected.map(|counts| _mm256_sad_epu8(counts, zero));
    Block {
        sum: horizontal_sum(sums),
        rejected: horizontal_sum(_mm256_add_epi64(rejected[0], rejected[1])),
    }
}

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
