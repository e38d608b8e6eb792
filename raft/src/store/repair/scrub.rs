//! Finds damaged files before a read or a restart needs them.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hearthdb_io::threads::background;
use hearthdb_io::threads::throttle::{Throttle, ThrottleControl};
use hearthdb_state::mvcc::changes::verify_changes;
use hearthdb_state::value_log::Segment;
use hearthdb_state::value_log::segment::OpenFile;
use tokio::sync::Notify;

use crate::store::maintenance::history::GarbageCollector;
use crate::store::repair::file_scrub::FileScrubber;
use crate::store::repair::value_files::live_values;

/// Maximum delay of the first pass, so that a node that restarts often is still scrubbed.
pub(super) const FIRST_PASS_DELAY_MAX: Duration = Duration::from_secs(600);

/// Verifies every file, with a pause of `interval` between passes or until `request` is notified.
/// Zero disables the scrub.
pub(crate) async fn run(
    collector: Arc<GarbageCollector>,
    files: FileScrubber,
    interval: Duration,
    request: Arc<Notify>,
) {
    if interval.is_zero() {
        return;
    }
    let mut pause = interval.min(FIRST_PASS_DELAY_MAX);
    loop {
        drop(tokio::time::timeout(pause, request.notified()).await);
        pause = interval;
        files.scrub().await;
        // Weak handles let garbage collection delete files during a long pass.
        let segments: Option<Vec<_>> = collector.state.with_state(|state| {
            let segments = state.history.log.segments().iter();
            let finished = segments.filter(|segment| segment.is_finished());
            finished.map(Arc::downgrade).collect()
        });
        for segment in segments.iter().flatten().filter_map(Weak::upgrade) {
            let collector = Arc::clone(&collector);
            let scrubbed = background::run("scrub", move || scrub(&collector, &segment));
            if let Err(error) = scrubbed.await {
                tracing::debug!(%error, "a value file failed the scrub");
            }
        }
    }
}

/// Marks the file of `segment` as suspect unless it is intact. Blocks on disk I/O.
fn scrub(collector: &GarbageCollector, segment: &Segment) -> io::Result<()> {
    let throttle_control = ThrottleControl::default();
    let mut throttle = Throttle::new(&throttle_control);
    if let Some(file) = segment.file() {
        let verified = file.verify(|| throttle.pause());
        verified.map_err(|error| file.report_damage(error))?;
    }
    // The hash of a file does not reveal what was already lost when it was written.
    let (history, values) = {
        let Some((view, revision)) = collector.view() else { return Ok(()) };
        if !view.history.log.segments().iter().any(|live| std::ptr::eq(&**live, segment)) {
            return Ok(());
        }
        (view.history.clone(), live_values(&view, revision, segment))
    };
    verify_changes(&history, segment, || throttle.pause())?;
    let open_file = &mut OpenFile::default();
    for live in values {
        segment.read_value_uncached(live.value, open_file)?;
        throttle.pause();
    }
    Ok(())
}
