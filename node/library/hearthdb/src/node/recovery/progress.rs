//! Shows on a terminal that a long step is still running.

use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Shows `activity` and the elapsed time on stderr during `work`, which must print nothing.
pub(super) async fn with_progress<T>(activity: &'static str, work: impl Future<Output = T>) -> T {
    if !io::stderr().is_terminal() {
        return work.await;
    }
    let (running, finished) = mpsc::channel();
    // The work blocks its own thread.
    let display = thread::spawn(move || draw(activity, &finished, TICK_INTERVAL, io::stderr()));
    let result = work.await;
    drop(running);
    // A terminal that has gone away must not fail the work.
    _ = display.join();
    result
}

/// Redraws a line until the sender of `finished` is dropped, and then erases it.
fn draw(
    activity: &str,
    finished: &Receiver<()>,
    interval: Duration,
    mut terminal: impl Write,
) -> io::Result<()> {
    let started = Instant::now();
    let mut line = String::new();
    while finished.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        line = format!("{activity}, {}s", started.elapsed().as_secs());
        write!(terminal, "\r{line}")?;
    }
    if line.is_empty() { Ok(()) } else { write!(terminal, "\r{}\r", " ".repeat(line.len())) }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn draws_until_the_work_ends_and_then_erases_its_line() {
        let (mut screen, terminal) = io::pipe().unwrap();
        let (running, finished) = mpsc::channel();
        let interval = Duration::from_millis(1);
        let display = thread::spawn(move || draw("restoring", &finished, interval, terminal));
        let mut start = [0; 12];
        screen.read_exact(&mut start).unwrap();
        assert_eq!(&start, b"\rrestoring, ");

        drop(running);
        let rest = io::read_to_string(screen).unwrap();
        display.join().unwrap().unwrap();
        assert!(rest.ends_with("             \r"), "{rest:?}");
    }
}
