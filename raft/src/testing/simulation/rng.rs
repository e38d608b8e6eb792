//! The simulation's seeded random number generator, shared by all code on the thread.

use std::cell::RefCell;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

thread_local! {
    /// `None` on threads that are not running a simulation.
    static RANDOM: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Seeds all subsequent randomness on this thread.
pub(super) fn set_seed(seed: u64) {
    RANDOM.set(Some(StdRng::seed_from_u64(seed)));
}

/// Returns a random number in `0..bound`.
pub(crate) fn random_below(bound: u64) -> u64 {
    RANDOM.with_borrow_mut(|random| random.as_mut().unwrap().random_range(0..bound))
}

/// Returns a random duration of `from..to` milliseconds.
pub(super) fn random_ms(from: u64, to: u64) -> Duration {
    Duration::from_millis(from + random_below(to - from))
}

/// Returns a random element of `choices`.
pub(super) fn choose<T: Clone>(choices: &[T]) -> T {
    choices[usize::try_from(random_below(choices.len() as u64)).unwrap()].clone()
}

/// Returns `true` with a probability of `percent` percent.
pub(super) fn with_probability(percent: u64) -> bool {
    random_below(100) < percent
}

/// Returns a new generator, seeded from the simulation's generator if there is one.
pub(super) fn fork_rng() -> StdRng {
    let seed = RANDOM.with_borrow_mut(|random| random.as_mut().map(Rng::next_u64));
    StdRng::seed_from_u64(seed.unwrap_or_else(rand::random))
}

/// Returns `length` bytes from the seeded generator, or `None` outside a simulation.
fn seeded_bytes(length: usize) -> Option<Vec<u8>> {
    let bytes = RANDOM.try_with(|random| {
        let mut random = random.try_borrow_mut().ok()?;
        let mut bytes = vec![0; length];
        random.as_mut()?.fill_bytes(&mut bytes);
        Some(bytes)
    });
    bytes.ok().flatten()
}

/// Overrides the C library's `getrandom`. The standard library calls it to seed hash maps, and
/// tokio derives the randomness of `select!` from those seeds. Code that looks the symbol up
/// dynamically still gets the real function.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "overrides a C library function")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    match seeded_bytes(length) {
        // SAFETY: the caller provides `length` writable bytes.
        Some(bytes) => unsafe {
            buffer.copy_from_nonoverlapping(bytes.as_ptr(), length);
            isize::try_from(length).unwrap_or(isize::MAX)
        },
        // SAFETY: the caller provides `length` writable bytes, and the real function makes the same
        // system call.
        None => unsafe {
            let written = libc::syscall(libc::SYS_getrandom, buffer, length, flags);
            isize::try_from(written).unwrap_or(-1)
        },
    }
}

/// Overrides the function that seeds the standard library's hash maps on macOS.
#[cfg(target_os = "macos")]
#[allow(unsafe_code, reason = "overrides a C library function")]
#[unsafe(no_mangle)]
unsafe extern "C" fn CCRandomGenerateBytes(buffer: *mut u8, length: usize) -> libc::CCRNGStatus {
    // SAFETY: the caller provides `length` writable bytes.
    unsafe {
        match seeded_bytes(length) {
            Some(bytes) => buffer.copy_from_nonoverlapping(bytes.as_ptr(), length),
            None => libc::arc4random_buf(buffer.cast(), length),
        }
    }
    libc::kCCSuccess
}
