//! Key selection for generated requests.

use rand::RngExt;
use rand::rngs::StdRng;
use rand_distr::{Distribution, Zipf};

/// A distribution over zero-based key numbers.
#[derive(Clone, Copy, Debug)]
pub enum KeyDistribution {
    /// All keys are equally likely.
    Uniform(u32),
    /// Key k has a probability proportional to (k + 1) raised to the negative exponent, so a few
    /// keys get most requests.
    Zipf(Zipf<f64>),
}

impl KeyDistribution {
    /// Creates a Zipf distribution over `count` keys. Returns `None` if `count` is zero or the
    /// exponent is negative or NaN.
    pub fn zipf(count: u32, exponent: f64) -> Option<Self> {
        Zipf::new(f64::from(count), exponent).ok().map(Self::Zipf)
    }

    /// Samples a key number.
    pub fn sample(&self, rng: &mut StdRng) -> u32 {
        match self {
            Self::Uniform(count) => rng.random_range(0..*count),
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the sample is an integer from 1 to the key count"
            )]
            Self::Zipf(distribution) => distribution.sample(rng) as u32 - 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn sample_counts(keys: KeyDistribution, count: u32) -> Vec<u32> {
        let mut rng = StdRng::seed_from_u64(1);
        let mut counts = vec![0; count as usize];
        (0..100_000).for_each(|_| counts[keys.sample(&mut rng) as usize] += 1);
        counts
    }

    #[test]
    fn uniform_samples_keys_evenly() {
        // Expected 10,000, standard deviation 95.
        assert!(
            sample_counts(KeyDistribution::Uniform(10), 10)
                .iter()
                .all(|count| (9500..10_500).contains(count))
        );
    }

    #[test]
    fn zipf_favours_first_keys() {
        let counts = sample_counts(KeyDistribution::zipf(1000, 1.0).unwrap(), 1000);
        // The sum of 1/k up to 1000 is 7.49, so the first key has probability 0.134 and the second
        // half of that.
        assert!(
            (12_900..13_800).contains(&counts[0]) && (6300..7100).contains(&counts[1]),
            "{:?}",
            &counts[..3]
        );
        assert!(
            KeyDistribution::zipf(0, 1.0).is_none()
                && KeyDistribution::zipf(10, -1.0).is_none()
                && KeyDistribution::zipf(10, f64::NAN).is_none()
        );
    }
}
