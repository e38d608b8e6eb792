//! What is drawn in a simulation: from its seed, by whoever comes next.

use std::cell::RefCell;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

thread_local! {
    /// `None` on threads that no simulation runs on.
    static RANDOM: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Has everything that is drawn on this thread follow from `seed`, from here on.
pub(super) fn begin(seed: u64) {
    RANDOM.set(Some(StdRng::seed_from_u64(seed)));
}

/// A number from 0 on, below `bound`.
pub(crate) fn below(bound: u64) -> u64 {
    RANDOM.with_borrow_mut(|random| random.as_mut().unwrap().random_range(0..bound))
}

/// Whether something happens that does so `percent` times in a hundred.
pub(super) fn happens(percent: u64) -> bool {
    below(100) < percent
}

/// A generator of its own.
pub(super) fn generator() -> StdRng {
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

/// Takes the place of the C library's. The standard library asks it for the keys of its maps, and tokio makes of these what its
/// `select!` draws from. Others look for the real one by its name, and find it.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "a function of the C library")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    match seeded_bytes(length) {
        // SAFETY: as the caller of the function promises, there is room for so many bytes.
        Some(bytes) => unsafe {
            buffer.copy_from_nonoverlapping(bytes.as_ptr(), length);
            isize::try_from(length).unwrap_or(isize::MAX)
        },
        // SAFETY: the same, and what the function does itself.
        None => unsafe {
            let drawn = libc::syscall(libc::SYS_getrandom, buffer, length, flags);
            isize::try_from(drawn).unwrap_or(-1)
        },
    }
}

/// Overrides the function that seeds the standard library's hash maps on macOS.
#[cfg(target_os = "macos")]
#[allow(unsafe_code, reason = "a function of the C library")]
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
