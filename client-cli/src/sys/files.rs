//! Control over the writeback of files.

use std::fs::File;

/// Starts writing the dirty pages of `file` to disk, so that a later sync has little left to do.
/// This is only a hint: it makes nothing durable, and leaves write errors for that sync to report.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "there is no safe wrapper")]
pub(crate) fn start_writeback(file: &File) {
    use std::os::fd::AsRawFd;

    // SAFETY: the call takes no pointers.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Does nothing, because macOS has no such call.
#[cfg(target_os = "macos")]
pub(crate) fn start_writeback(_: &File) {}
