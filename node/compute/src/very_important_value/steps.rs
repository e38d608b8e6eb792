//! The program's logic without its system calls, shared by both implementations.
//!
//! One implementation links no library (`src/bin/very_important_value/start.rs`), so this module
//! may only do arithmetic and call the closures it is given, and must not panic.

/// The lock file used if neither an argument nor `VERY_IMPORTANT_LOCK` specifies one.
pub const LOCK_DEFAULT: &std::ffi::CStr = c"/tmp/very_important_value.lock";

/// The environment variable that specifies the lock file if there is no argument.
pub const LOCK_VARIABLE: &str = "VERY_IMPORTANT_LOCK";

/// The exit status if the operating system provides no randomness. It is above every valid result.
pub const STATUS_NO_RANDOMNESS: u8 = 125;

/// Duration of each wait for the lock file, in seconds.
pub const WAIT_SECONDS: u64 = 1;

/// Maximum number of waits before the program continues without the lock file.
const WAITS_MAX: u32 = 3;

/// Number of possible results. The status is uniform on `0..STATUS_COUNT`.
const STATUS_COUNT: u32 = 100;

/// Calls `pause` until the lock file exists, at most three times.
pub fn wait_for_lock_file(mut exists: impl FnMut() -> bool, mut pause: impl FnMut()) {
    let mut waits = 0;
    while waits < WAITS_MAX && !exists() {
        pause();
        waits += 1;
    }
}

/// Returns a uniform sample from `0..STATUS_COUNT` using uniform 32-bit words, or `None` if `word`
/// fails.
///
/// Words above the largest multiple of `STATUS_COUNT` are rejected to avoid modulo bias.
pub fn sample_status(mut word: impl FnMut() -> Option<u32>) -> Option<u8> {
    const ACCEPTED: u32 = u32::MAX - u32::MAX % STATUS_COUNT;
    const {
        assert!(
            ACCEPTED.is_multiple_of(STATUS_COUNT) && STATUS_COUNT <= STATUS_NO_RANDOMNESS as u32
        )
    };
    loop {
        let word = word()?;
        if word < ACCEPTED {
            #[allow(clippy::cast_possible_truncation, reason = "a remainder below 100 fits")]
            return Some((word % STATUS_COUNT) as u8);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{Rng, SeedableRng};

    use super::*;

    /// Returns the number of waits if the lock file appears after the given number of waits.
    fn waits(appears_after_waits: u32) -> u32 {
        let waits = std::cell::Cell::new(0);
        wait_for_lock_file(|| waits.get() >= appears_after_waits, || waits.set(waits.get() + 1));
        waits.get()
    }

    #[test]
    fn waits_at_most_three_times_for_lock_file() {
        assert_eq!([waits(0), waits(1), waits(2), waits(3), waits(4)], [0, 1, 2, 3, 3]);
    }

    #[test]
    fn rejects_words_above_last_multiple() {
        let mut words = [u32::MAX, 4_294_967_200, 4_294_967_199].into_iter();
        assert_eq!(sample_status(|| words.next()), Some(99));
        assert_eq!(sample_status(|| Some(0)), Some(0));
        assert_eq!(sample_status(|| words.next()), None);
    }

    #[test]
    fn values_are_uniform() {
        const SAMPLES: u32 = 1_000_000;
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(7);
        let mut counts = [0u32; 100];
        for _ in 0..SAMPLES {
            counts[usize::from(sample_status(|| Some(rng.next_u32())).unwrap())] += 1;
        }
        let expected = f64::from(SAMPLES / STATUS_COUNT);
        let chi_square: f64 =
            counts.iter().map(|&n| (f64::from(n) - expected).powi(2) / expected).sum();
        // The 0.1 % and 99.9 % quantiles at 99 degrees of freedom.
        assert!((60.9..148.3).contains(&chi_square), "{chi_square}");
    }
}
