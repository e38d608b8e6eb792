//! Collects diagnostics about the machine, the process and the disk. These functions block.

use std::fmt::Write;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

/// Maximum number of bytes reported from each of [`hearthdb_sys::DIAGNOSTIC_FILES`].
const FILE_BYTES_MAX: u64 = 16 * 1024;
/// Maximum number of data directory entries to list.
const FILES_MAX: usize = 1000;

/// Returns kernel, memory, load and limit information, with the contents of each file under its
/// name.
pub(super) fn system_report() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let mut out = format!("cores: {cores}\n");
    for path in hearthdb_sys::DIAGNOSTIC_FILES {
        let contents = read_truncated(path).unwrap_or_else(|error| format!("{error}\n"));
        // Writing to a string does not fail.
        let _ = write!(out, "\n== {path}\n{contents}");
    }
    out
}

fn read_truncated(path: &str) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}

/// Returns the capacity, free space and file system of `data_dir`, and lists its files with their
/// sizes.
pub(super) fn disk_report(data_dir: &Path) -> String {
    let mut out = format!("data_dir: {}\n", data_dir.display());
    let _ = match rustix::fs::statvfs(data_dir) {
        Ok(disk) => writeln!(
            out,
            "bytes: {} total, {} free\ninodes: {} total, {} free",
            disk.f_blocks.saturating_mul(disk.f_frsize),
            disk.f_bavail.saturating_mul(disk.f_frsize),
            disk.f_files,
            disk.f_favail,
        ),
        Err(error) => writeln!(out, "disk: {error}"),
    };
    let path = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
    let mount = hearthdb_sys::describe_mount(&path).unwrap_or_else(|error| error.to_string());
    let _ = writeln!(out, "mounted: {mount}");
    out.push_str("\n== files: bytes, path\n");
    let mut remaining = FILES_MAX;
    list_files(data_dir, &mut remaining, &mut out);
    if remaining == 0 {
        let _ = writeln!(out, "… more than {FILES_MAX}");
    }
    out
}

fn list_files(directory: &Path, remaining: &mut usize, out: &mut String) {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) => {
            // Writing to a string does not fail.
            let _ = writeln!(out, "{}: {error}", directory.display());
            return;
        }
    };
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort_unstable();
    for path in paths {
        if *remaining == 0 {
            return;
        }
        *remaining -= 1;
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => list_files(&path, remaining, out),
            Ok(metadata) => {
                let _ = writeln!(out, "{:>12} {}", metadata.len(), path.display());
            }
            // The file was removed concurrently.
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_system_information_and_files() {
        let report = system_report();
        let expected = if cfg!(target_os = "linux") {
            "== /proc/meminfo\nMemTotal:"
        } else {
            "ProductVersion"
        };
        assert!(report.contains(expected), "{report}");
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("log")).unwrap();
        fs::write(directory.path().join("log/1"), "12345").unwrap();
        let disk = disk_report(directory.path());
        assert!(disk.contains(" free\ninodes: ") && disk.contains("\nmounted: /"), "{disk}");
        assert!(
            disk.ends_with(&format!("           5 {}/log/1\n", directory.path().display())),
            "{disk}"
        );
    }
}
