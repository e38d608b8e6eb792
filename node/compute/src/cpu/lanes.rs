//! The state of eight parallel generators and the result type, shared by all kernels.

/// Maximum sample value. Samples are uniform on `0..=SAMPLE_MAX`.
pub const SAMPLE_MAX: u8 = 100;

/// Number of parallel xoshiro256++ generators. See
/// [`Sampler`](crate::cpu::sampler::Sampler).
pub(super) const LANES: usize = 8;

/// Number of values per step, including rejected values.
pub(super) const STEP_VALUES: u32 = 64;

/// Maximum number of steps per kernel call, because kernels count rejected values in 8-bit
/// counters.
pub(super) const STEPS_MAX: u32 = 255;

const _: () = {
    assert!(STEP_VALUES as usize == LANES * size_of::<u64>());
    assert!(STEPS_MAX <= u8::MAX as u32);
    // Every value fits in seven bits, and the sum of two accepted values fits in a byte.
    assert!(SAMPLE_MAX <= 127 && SAMPLE_MAX as u32 * 2 <= u8::MAX as u32);
};

/// The state of the generators: word `w` of lane `l` is `self.0[w][l]`, so that a vector holds the
/// same word of several lanes.
///
/// Invariant: no lane is all zeros, which is a fixed point of xoshiro.
#[derive(Debug, Clone, PartialEq, Eq)]
#[repr(align(64))]
pub(super) struct Lanes(pub(super) [[u64; LANES]; 4]);

impl Lanes {
    /// Seeds the lanes from a source of random words.
    pub(super) fn from_words<E>(mut word: impl FnMut() -> Result<u64, E>) -> Result<Self, E> {
        let mut lanes = [[0; LANES]; 4];
        for lane in 0..LANES {
            loop {
                for row in &mut lanes {
                    row[lane] = word()?;
                }
                if lanes.iter().any(|row| row[lane] != 0) {
                    break;
                }
            }
        }
        Ok(Self(lanes))
    }

    /// Seeds the lanes deterministically.
    pub(super) fn from_seed(seed: u64) -> Self {
        // SplitMix64, which the authors of xoshiro recommend for seeding.
        let mut state = seed;
        let word = || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = state;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            Ok::<u64, !>(z ^ (z >> 31))
        };
        let Ok(lanes) = Self::from_words(word);
        lanes
    }

    /// Advances every lane and returns the eight results.
    pub(super) fn step(&mut self) -> [u64; LANES] {
        std::array::from_fn(|lane| {
            let mut words = self.0.map(|row| row[lane]);
            let result = xoshiro_next(&mut words);
            for (row, word) in self.0.iter_mut().zip(words) {
                row[lane] = word;
            }
            result
        })
    }
}

/// Runs one step of xoshiro256++, following the authors' reference code
/// (prng.di.unimi.it/xoshiro256plusplus.c).
#[inline(always)]
pub(super) fn xoshiro_next(s: &mut [u64; 4]) -> u64 {
    let result = s[0].wrapping_add(s[3]).rotate_left(23).wrapping_add(s[0]);
    let t = s[1] << 17;
    s[2] ^= s[0];
    s[3] ^= s[1];
    s[1] ^= s[2];
    s[0] ^= s[3];
    s[2] ^= t;
    s[3] = s[3].rotate_left(45);
    result
}

/// The result of running a kernel for a number of steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Block {
    /// Sum of the accepted values.
    pub(super) sum: u32,
    /// Number of rejected values.
    pub(super) rejected: u32,
}

/// A kernel function. It runs the given number of steps, at most [`STEPS_MAX`].
pub(super) type KernelFn = fn(&mut Lanes, u32) -> Block;
