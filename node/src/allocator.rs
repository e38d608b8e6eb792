//! The global allocator of `hearthd`: jemalloc, tuned for low memory use.
//!
//! Compared with glibc's allocator, puts use between a sixth (64 connections) and a quarter (256
//! connections) less server CPU time. Memory is constantly allocated on one thread and freed on
//! another, which takes a per-arena lock in glibc, and using more than one glibc arena adds 50% to
//! the memory needed for a million keys. jemalloc also gets large zeroed allocations (sled's mostly
//! empty tables) from the kernel without touching them.

use std::ffi::CStr;
use std::ptr::{from_mut, null_mut};

use prometheus::{PullingGauge, Registry};
use tikv_jemallocator::Jemalloc;

#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// jemalloc's settings. The `_RJEM_MALLOC_CONF` environment variable overrides them.
///
/// - `narenas_ratio:1`: arenas per available CPU. The default is four.
/// - `tcache_max`: size of the largest blocks in each thread's cache. The default, 32 KiB, costs
///   memory in each of a node's twenty threads. hyper allocates 8 KiB per request.
/// - `dirty_decay_ms`, `muzzy_decay_ms`: delay before freed pages are returned to the kernel. The
///   default is ten times as long. A delay of zero would increase the cost of starting with a
///   million keys by a third.
#[allow(unsafe_code, reason = "jemalloc reads its settings from this symbol")]
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static SETTINGS: &[u8] =
    b"narenas_ratio:1,tcache_max:8192,dirty_decay_ms:1000,muzzy_decay_ms:0\0";

/// The control that purges the free pages of all arenas. `4096` is `MALLCTL_ARENAS_ALL`.
const PURGE: &CStr = c"arena.4096.purge";

/// Returns free pages to the kernel after startup, which needs more memory than normal operation.
/// jemalloc only decays pages while it is being called.
pub fn purge_after_startup() {
    if let Err(errno) = purge() {
        tracing::warn!(
            errno,
            "jemalloc failed to release free memory; memory use is higher than necessary"
        );
    }
}

fn purge() -> Result<(), i32> {
    #[allow(unsafe_code, reason = "mallctl is a C function")]
    // SAFETY: the name is a C string, and there is nothing to read or write.
    match unsafe {
        tikv_jemalloc_sys::mallctl(PURGE.as_ptr(), null_mut(), null_mut(), null_mut(), 0)
    } {
        0 => Ok(()),
        errno => Err(errno),
    }
}

/// Registers gauges for jemalloc's allocated and resident memory.
pub fn register_metrics(registry: &Registry) -> Result<(), prometheus::Error> {
    let gauges = [
        ("hearth_allocator_allocated_bytes", "Bytes allocated by the node.", c"stats.allocated"),
        (
            "hearth_allocator_resident_bytes",
            "Bytes resident in the allocator, including fragmentation and freed pages not yet \
             returned to the kernel.",
            c"stats.resident",
        ),
    ];
    for (name, help, control) in gauges {
        let read = move || read_statistic(control).unwrap_or_default() as f64;
        registry.register(Box::new(PullingGauge::new(name, help, Box::new(read))?))?;
    }
    Ok(())
}

/// Returns the current value of a jemalloc statistic of type `size_t`.
fn read_statistic(name: &CStr) -> Result<usize, i32> {
    // Writing any value to `epoch` refreshes the statistics.
    set_control(c"epoch", 1_u64)?;
    let (mut value, mut bytes) = (0_usize, size_of::<usize>());
    #[allow(unsafe_code, reason = "mallctl is a C function")]
    // SAFETY: the name is a C string, and `value` is `bytes` long, which jemalloc checks against
    // the statistic's size.
    match unsafe {
        tikv_jemalloc_sys::mallctl(
            name.as_ptr(),
            from_mut(&mut value).cast(),
            from_mut(&mut bytes),
            null_mut(),
            0,
        )
    } {
        0 => Ok(value),
        errno => Err(errno),
    }
}

/// Sets one of jemalloc's controls (jemalloc(3), "MALLCTL NAMESPACE"), which must hold a `T`.
fn set_control<T>(name: &CStr, mut value: T) -> Result<(), i32> {
    let new = from_mut(&mut value).cast();
    #[allow(unsafe_code, reason = "mallctl is a C function")]
    // SAFETY: the name is a C string, and `new` points to a `T`, whose size jemalloc checks.
    match unsafe {
        tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), new, size_of::<T>())
    } {
        0 => Ok(()),
        errno => Err(errno),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_reflect_allocations() {
        const BYTES: usize = 64 << 20;
        let before = read_statistic(c"stats.allocated").unwrap();
        let block = std::hint::black_box(vec![1_u8; BYTES]);
        // Other tests allocate and free concurrently, but less than half of this amount.
        let (allocated, resident) = (
            read_statistic(c"stats.allocated").unwrap(),
            read_statistic(c"stats.resident").unwrap(),
        );
        assert!(
            allocated > before + BYTES / 2 && resident > BYTES / 2,
            "{before}, {allocated}, {resident}"
        );
        drop(block);
        // Checks that jemalloc recognizes the control name.
        purge().unwrap();
    }
}
