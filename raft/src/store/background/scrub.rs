//! Finds corrupt value files before a read needs them, and quarantines the node if there is one.

use std::sync::Arc;
use std::time::Duration;

use crate::consensus::state_machine::StateHandle;
use crate::storage::quarantine::QuarantineCause;
use crate::threads::background;
use crate::threads::throttle::{Throttle, ThrottleControl};
use crate::value_log::ValueDirectory;

/// Maximum delay of the first pass, so that a node that restarts often is still scrubbed.
pub(super) const FIRST_PASS_DELAY_MAX: Duration = Duration::from_secs(600);

/// Quarantines the node as soon as any reader reports a corrupt value file.
pub(crate) async fn quarantine_on_corruption(directory: Arc<ValueDirectory>, state: StateHandle) {
    let number = directory.wait_for_corruption().await;
    state
        .quarantine()
        .enter(QuarantineCause::CorruptFile { number });
}

/// Verifies every value file, with a pause of `interval` between passes. Zero disables the scrub.
pub(crate) async fn run(state: StateHandle, interval: Duration) {
    if interval.is_zero() {
        return;
    }
    tokio::time::sleep(interval.min(FIRST_PASS_DELAY_MAX)).await;
    while state.quarantine().cause().is_none() {
        // Weak handles let garbage collection delete files during a long pass.
        let files = state.with_state(|state| state.history.log.clone()).files();
        let files: Vec<_> = files.into_iter().map(|f| Arc::downgrade(&f)).collect();
        for file in files.iter().filter_map(std::sync::Weak::upgrade) {
            let scrubbed = background::run("scrub", move || {
                let throttle_control = ThrottleControl::default();
                let mut throttle = Throttle::new(&throttle_control);
                file.scrub(|| throttle.pause())
            });
            if let Err(error) = scrubbed.await {
                tracing::warn!(%error, "failed to verify a value file");
            }
        }
        tokio::time::sleep(interval).await;
    }
}
