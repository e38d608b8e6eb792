//! Shows on stderr how far a long command has come. Bars and spinners are drawn only on a terminal,
//! and are erased when they are dropped.

use std::pin::pin;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use super::output::Output;

/// Interval between the lines of a [`Progress`] without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which [`with_spinner`] begins to draw.
const SPINNER_DELAY: Duration = Duration::from_secs(1);
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a bar with an indicatif `template`. `total` is its length, if that is known. A total of 0,
/// such as the size of a pipe, counts as unknown, because indicatif would draw a full bar.
pub(crate) fn custom_bar(total: Option<u64>, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    let bar =
        total.filter(|total| *total > 0).map_or_else(ProgressBar::no_length, ProgressBar::new);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Returns a bar for `total` of `unit`, such as `rows`.
pub(crate) fn progress_bar(total: u64, unit: &'static str) -> ProgressBar {
    custom_bar(Some(total), "{bar:30} {pos} of {len} {msg}, {eta} left").with_message(unit)
}

/// Returns a counter of `unit`, for work whose total is unknown. The number is last, so the plural fits 1 too.
pub(crate) fn counter(unit: &'static str) -> ProgressBar {
    custom_bar(None, "{spinner} {msg}: {pos}").with_message(unit)
}

/// Returns a [`counter`] for a command that prints its results as it goes. On a terminal, those show the
/// progress, and a counter would garble them.
pub(crate) fn output_counter(unit: &'static str, output: &Output<'_>) -> ProgressBar {
    if output.is_terminal() { ProgressBar::hidden() } else { counter(unit) }
}

/// Returns a spinner with the elapsed time, for a wait that cannot be measured.
pub(crate) fn spinner(activity: &'static str) -> ProgressBar {
    let spinner = custom_bar(None, "{spinner} {msg}, {elapsed}").with_message(activity);
    spinner.enable_steady_tick(TICK_INTERVAL);
    spinner
}

/// Shows a [`spinner`] if `work` takes long. The work must print nothing.
pub(crate) async fn with_spinner<T>(activity: &'static str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(result) = tokio::time::timeout(SPINNER_DELAY, &mut work).await {
        return result;
    }
    let _spinner = spinner(activity).with_elapsed(SPINNER_DELAY);
    work.await
}

/// The progress of writes. Without a terminal, it prints a line every few seconds, so that a log
/// shows how far an interrupted command came.
pub(crate) struct Progress {
    bar: ProgressBar,
    reported: Instant,
}

impl Progress {
    pub(crate) fn new(total: u64, unit: &'static str) -> Self {
        Self { bar: progress_bar(total, unit), reported: Instant::now() }
    }

    pub(crate) fn add(&mut self, count: u64, output: &mut Output<'_>) {
        self.set(self.bar.position() + count, output);
    }

    pub(crate) fn set(&mut self, done: u64, output: &mut Output<'_>) {
        self.bar.set_position(done);
        if self.bar.is_hidden() && self.reported.elapsed() >= LINE_INTERVAL {
            let total = self.bar.length().unwrap_or_default();
            output.note(&format!("{done} of {total} {}", self.bar.message()));
            self.reported = Instant::now();
        }
    }

    /// Prints a note above the bar.
    pub(crate) fn note(&self, text: &str, output: &mut Output<'_>) {
        self.bar.suspend(|| output.note(text));
    }
}

#[test]
fn a_bar_without_a_total_begins_empty() {
    for total in [0, 5] {
        let mut fraction = 1.0;
        progress_bar(total, "rows").update(|state| fraction = state.fraction());
        assert!(fraction < f32::EPSILON, "{total}");
    }
}
