//! Skews the wall clock of a single process with a small `LD_PRELOAD` library.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// C source of the library. It leaves monotonic clocks unchanged, because timers depend on them.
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

/// Returns the environment variables that move a process's wall clock ahead by `seconds`. The
/// library is built in `directory`.
///
/// # Errors
/// The C compiler is missing or fails.
pub fn skew_environment(seconds: i64, directory: &Path) -> Result<Vec<(String, String)>> {
    ensure!(cfg!(target_env = "gnu"), "skewing the wall clock needs Linux with glibc (LD_PRELOAD)");
    let library = directory.join("wall-clock.so");
    if !library.exists() {
        let mut compiler = Command::new("cc")
            .args(["-shared", "-fPIC", "-xc", "-", "-o"])
            .arg(&library)
            .stdin(Stdio::piped())
            .spawn()
            .context("start the C compiler")?;
        // Stdin is dropped at the end of this statement, which signals end of input.
        compiler.stdin.take().context("open the compiler's stdin")?.write_all(SOURCE.as_bytes())?;
        let status = compiler.wait().context("wait for the C compiler")?;
        ensure!(status.success(), "the C compiler exited with {status}");
    }
    let library = library.display().to_string();
    Ok(vec![
        ("LD_PRELOAD".to_owned(), library),
        ("WALL_CLOCK_OFF_BY".to_owned(), seconds.to_string()),
    ])
}
