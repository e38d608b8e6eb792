//! The parts that depend on the operating system.

use std::ops::Range;
use std::sync::OnceLock;

use prometheus::core::Collector;

/// Returns the collector of the `process_*` metrics.
#[cfg(target_os = "linux")]
pub(crate) fn process_collector() -> Option<Box<dyn Collector>> {
    Some(Box::new(prometheus::process_collector::ProcessCollector::for_self()))
}

/// Returns `None`: the prometheus crate reads the `process_*` metrics from `/proc`.
#[cfg(not(target_os = "linux"))]
pub(crate) fn process_collector() -> Option<Box<dyn Collector>> {
    None
}

/// Returns whether `text` is in the read-only memory that holds the program's string literals, and so
/// was not made from any input. Without `/proc`, nothing is known to be.
pub(crate) fn is_literal(text: &str) -> bool {
    static LITERALS: OnceLock<Range<usize>> = OnceLock::new();
    // A failure is not remembered, because it may be a shortage of file descriptors.
    let literals = LITERALS.get().or_else(|| {
        let mapping = read_only_mapping("a literal".as_ptr().addr())?;
        Some(LITERALS.get_or_init(|| mapping))
    });
    literals.is_some_and(|literals| literals.contains(&text.as_ptr().addr()))
}

/// Returns the addresses of the read-only mapping that contains `address`.
fn read_only_mapping(address: usize) -> Option<Range<usize>> {
    let maps = std::fs::read("/proc/self/maps").ok()?;
    // Each line begins like `55d0c8a00000-55d0c8c00000 r--p`.
    String::from_utf8_lossy(&maps).lines().find_map(|line| {
        let (start, rest) = line.split_once('-')?;
        let (end, permissions) = rest.split_once(' ')?;
        let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        (range.contains(&address) && permissions.starts_with("r-")).then_some(range)
    })
}
