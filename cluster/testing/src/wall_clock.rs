//! A wall clock that is wrong, for one process: a small library that the dynamic linker loads before all others.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// The clocks that never jump are left alone: timers depend on them.
const SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
  int result = syscall(SYS_clock_gettime, clock, time);
  const char *seconds = getenv("WALL_CLOCK_OFF_BY");
  if (result == 0 && seconds && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
    time->tv_sec += atol(seconds);
  return result;
}
"#;

/// The variables with which a process's wall clock is ahead by `seconds`. The library is built in `directory`.
///
/// # Errors
/// When there is no C compiler, or it fails.
pub(crate) fn off_by(seconds: i64, directory: &Path) -> Result<Vec<(String, String)>> {
    ensure!(cfg!(target_env = "gnu"), "skewing the wall clock needs Linux with glibc (LD_PRELOAD)");
    let library = directory.join("wall-clock.so");
    if !library.exists() {
        let mut compiler = Command::new("cc")
            .args(["-shared", "-fPIC", "-xc", "-", "-o"])
            .arg(&library)
            .stdin(Stdio::piped())
            .spawn()
            .context("start the C compiler")?;
        // Dropped at the end of the statement: that ends the source.
        compiler.stdin.take().context("the compiler's input")?.write_all(SOURCE.as_bytes())?;
        let status = compiler.wait().context("wait for the C compiler")?;
        ensure!(status.success(), "the C compiler ended with {status}");
    }
    let library = library.display().to_string();
    Ok(vec![("LD_PRELOAD".to_owned(), library), ("WALL_CLOCK_OFF_BY".to_owned(), seconds.to_string())])
}
