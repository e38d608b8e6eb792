//! Random choices from the simulation's seeded generator.

use std::time::Duration;

pub(crate) use hearthdb_io::simulation::random_below;
use hearthdb_io::simulation::with_rng;
use rand::Rng;
use rand::seq::SliceRandom;

/// Returns a random duration of `from..to` milliseconds.
pub(super) fn random_ms(from: u64, to: u64) -> Duration {
    Duration::from_millis(from + random_below(to - from))
}

/// Returns a random element of `choices`.
pub(super) fn choose<T: Clone>(choices: &[T]) -> T {
    choices[usize::try_from(random_below(choices.len() as u64)).unwrap()].clone()
}

/// Returns `items` in a random order.
pub(super) fn shuffled<T>(mut items: Vec<T>) -> Vec<T> {
    with_rng(|random| items.shuffle(random)).unwrap();
    items
}

/// Returns `true` with a probability of `percent` percent.
pub(super) fn with_probability(percent: u64) -> bool {
    random_below(100) < percent
}

/// Returns `length` bytes from the seeded generator, or `None` outside a simulation.
fn seeded_bytes(length: usize) -> Option<Vec<u8>> {
    with_rng(|random| {
        let mut bytes = vec![0; length];
        random.fill_bytes(&mut bytes);
        bytes
    })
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
