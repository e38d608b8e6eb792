//! Process control and measurements that differ between Linux and macOS.
//!
//! `linux` and `macos` provide the same functions. One that macOS cannot implement returns an error, and the
//! tests that need it are marked `ignore = "needs Linux: …"` there.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(target_os = "linux")]
mod memory;

#[cfg(target_os = "linux")]
pub use self::linux::*;
#[cfg(target_os = "macos")]
pub use self::macos::*;
