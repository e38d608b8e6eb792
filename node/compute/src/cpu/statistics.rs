//! Tests that the samples are uniform and identical on every instruction set. All seeds are fixed,
//! so the tests are deterministic.

use super::*;
use crate::cpu::lanes::xoshiro_next;

/// Returns the endless sequence of samples for a seed, computed from the definition.
fn samples(seed: u64) -> impl Iterator<Item = u32> {
    let mut sampler = Sampler::from_seed(seed, Kernel::PORTABLE);
    std::iter::repeat_with(move || sampler.lanes.step())
        .flat_map(values)
        .filter(|value| *value <= SAMPLE_MAX)
        .map(u32::from)
}

/// Computes a sum directly from the definition, starting at the current step of `lanes`.
fn reference_sum(lanes: &mut Lanes) -> u32 {
    let (mut total, mut remaining) = (0, SAMPLES);
    while remaining > 0 {
        for value in
            values(lanes.step()).filter(|value| *value <= SAMPLE_MAX).take(remaining as usize)
        {
            total += u32::from(value);
            remaining -= 1;
        }
    }
    total
}

/// The expected values come from the authors' reference code with `s = {1, 2, 3, 4}`.
#[test]
fn generator_matches_xoshiro256_plus_plus() {
    let mut words = [1, 2, 3, 4];
    let expected = [41_943_041, 58_720_359, 3_588_806_011_781_223, 3_591_011_842_654_386];
    for expected in expected {
        assert_eq!(xoshiro_next(&mut words), expected);
    }
}

#[test]
fn every_kernel_matches_reference_sum() {
    for kernel in Kernel::available() {
        for seed in 0..12 {
            let mut sampler = Sampler::from_seed(seed, kernel);
            let mut lanes = sampler.lanes.clone();
            // Each sum continues from the state left by the previous sum.
            for number in 0..3 {
                let expected = reference_sum(&mut lanes);
                assert_eq!(sampler.sum(), expected, "{kernel:?}, seed {seed}, sum {number}");
                assert_eq!(sampler.lanes, lanes, "{kernel:?}, seed {seed}, sum {number}");
            }
        }
    }
}

/// Vector kernels count in bytes and add values in pairs, so extreme inputs would expose an
/// overflow.
#[test]
fn every_kernel_handles_extreme_states() {
    for kernel in Kernel::available() {
        for steps in [0, 1, 31, 32, 254, STEPS_MAX] {
            for seed in 0..20 {
                let mut lanes = Sampler::from_seed(seed, kernel).lanes;
                // With few ones or few zeros, the first steps accept or reject almost every value.
                for word in lanes.0.iter_mut().flatten() {
                    *word = match seed % 3 {
                        0 => *word,
                        1 => 1 << (*word % 64),
                        _ => !(1 << (*word % 64)),
                    };
                }
                let mut reference = lanes.clone();
                let block = kernel.run_block(&mut lanes, steps);
                assert_eq!(
                    block,
                    Kernel::PORTABLE.run_block(&mut reference, steps),
                    "{kernel:?} {steps} {seed}"
                );
                assert_eq!(lanes, reference, "{kernel:?} {steps} {seed}");
            }
        }
    }
}

fn chi_square(counts: &[u32], expected: f64) -> f64 {
    counts.iter().map(|n| (f64::from(*n) - expected).powi(2) / expected).sum()
}

#[test]
fn samples_are_uniform() {
    const COUNT: u32 = 10_100_000;
    let mut counts = [0u32; SAMPLE_MAX as usize + 1];
    for sample in samples(1).take(COUNT as usize) {
        counts[sample as usize] += 1;
    }
    let count = f64::from(COUNT);
    let moment = |f: &dyn Fn(f64) -> f64| -> f64 {
        counts.iter().zip(0u32..).map(|(n, value)| f64::from(*n) * f(f64::from(value))).sum::<f64>()
            / count
    };
    let mean = moment(&|value| value);
    let variance = moment(&|value| (value - mean).powi(2));
    // The uniform distribution on 0..=100 has mean 50 and variance (101² - 1) / 12 = 850. Allow
    // four standard errors.
    assert!((mean - 50.0).abs() < 4.0 * (850.0 / count).sqrt(), "{mean}");
    // Its fourth central moment is 850² * 1.8 (within 0.1%), so the sample variance has variance
    // 850² * 0.8 / n.
    assert!((variance - 850.0).abs() < 4.0 * 850.0 * (0.8 / count).sqrt(), "{variance}");
    let chi_square = chi_square(&counts, count / 101.0);
    // The 0.1 % and 99.9 % quantiles at 100 degrees of freedom.
    assert!((61.9..149.4).contains(&chi_square), "{chi_square}");
}

#[test]
fn neighbouring_samples_are_uncorrelated() {
    const COUNT: usize = 1_000_000;
    let values: Vec<f64> = samples(2).take(COUNT + 64).map(f64::from).collect();
    // Lags within a word, between words (lanes), and between steps.
    for lag in [1, 2, 3, 6, 7, 8, 9, 12, 13, 49, 50, 51, 52, 63, 64] {
        let pairs = values.iter().zip(&values[lag..]).take(COUNT);
        let covariance = pairs.map(|(a, b)| (a - 50.0) * (b - 50.0)).sum::<f64>() / COUNT as f64;
        // Four standard errors around zero correlation.
        assert!(
            (covariance / 850.0).abs() < 4.0 / (COUNT as f64).sqrt(),
            "lag {lag}: {covariance}"
        );
    }
}

/// All pairs of adjacent samples must be equally frequent, which also detects nonlinear dependence.
#[test]
fn pairs_of_samples_are_uniform() {
    const PER_CELL: u32 = 200;
    let mut counts = vec![0u32; 101 * 101];
    let mut stream = samples(6);
    for _ in 0..101 * 101 * PER_CELL {
        let (a, b) = (stream.next().unwrap(), stream.next().unwrap());
        counts[(a * 101 + b) as usize] += 1;
    }
    let chi_square = chi_square(&counts, f64::from(PER_CELL));
    // With this many degrees of freedom f, the statistic is nearly normal with mean f and variance
    // 2f. Allow four standard deviations.
    let freedom = 101.0 * 101.0 - 1.0;
    assert!((chi_square - freedom).abs() < 4.0 * f64::sqrt(2.0 * freedom), "{chi_square}");
}

#[test]
fn sums_have_expected_mean_and_variance() {
    const SUMS: u32 = 1000;
    for (kernel, seed) in Kernel::available().into_iter().zip(30..) {
        let mut sampler = Sampler::from_seed(seed, kernel);
        let sums: Vec<f64> = (0..SUMS).map(|_| f64::from(sampler.sum())).collect();
        let mean = sums.iter().sum::<f64>() / f64::from(SUMS);
        let variance =
            sums.iter().map(|sum| (sum - mean).powi(2)).sum::<f64>() / f64::from(SUMS - 1);
        let expected = 850.0 * f64::from(SAMPLES);
        assert!(
            (mean - 5_000_000.0).abs() < 4.0 * (expected / f64::from(SUMS)).sqrt(),
            "{kernel:?} {mean}"
        );
        let error = (variance / expected - 1.0).abs();
        assert!(error < 4.0 * (2.0 / f64::from(SUMS)).sqrt(), "{kernel:?} {variance}");
    }
}

#[test]
fn lanes_are_never_all_zeros() {
    let mut words = std::iter::repeat_n(0, 4).chain(1..);
    let Ok(lanes) = Lanes::from_words(|| Ok::<u64, !>(words.next().unwrap()));
    assert_eq!(lanes.0[0][0], 1);
}
