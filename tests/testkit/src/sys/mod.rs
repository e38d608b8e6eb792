//! Process control and measurements that differ between Linux and macOS.
//!
//! `linux` and `macos` provide the same functions. Functions that macOS cannot implement return an
//! error, and tests that need them are marked `ignore = "needs Linux: …"` on macOS.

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
