//! The readiness checks, which the health endpoints of both APIs report.

use crate::request::app::App;

/// The names of the `/readyz` checks, in the order of [`ready_checks`].
/// `node/hearthd/tests/integration/openapi.rs` verifies that the list is complete.
pub const CHECK_NAMES: [&str; 8] =
    ["running", "store", "member", "leader", "caught_up", "fsync", "state", "disk"];

/// Runs all `/readyz` checks.
pub async fn ready_checks(app: &App) -> Vec<Check> {
    let running = if app.is_stopping() { Err("the node is stopping".to_owned()) } else { Ok(()) };
    let mut checks = vec![("running", running)];
    if app.store.is_compute_only {
        return checks;
    }
    let Some(store) = app.store.get() else {
        checks.push((
            "store",
            Err("waiting for cluster bootstrap (see `hearth cluster bootstrap`), or loading the \
                 state"
                .to_owned()),
        ));
        return checks;
    };
    checks.extend(store.ready_checks().await);
    checks
}

/// Returns the reason of the first failing readiness check that is not in `excluded`.
pub async fn unready_reason(app: &App, excluded: &[&str]) -> Option<String> {
    let checks = ready_checks(app).await.into_iter();
    checks.filter(|(name, _)| !excluded.contains(name)).find_map(|(_, result)| result.err())
}

/// Returns the result of every readiness check, as in `/readyz?verbose`.
pub async fn readiness_report(app: &App) -> String {
    ready_checks(app).await.iter().map(format_check).collect()
}

/// Returns the reason why an open store cannot reach a leader, or `None` if it can.
pub async fn leader_contact_error(app: &App) -> Option<String> {
    app.store.get()?.leader_contact_error().await
}

pub type Check = (&'static str, Result<(), String>);

pub fn format_check((name, result): &Check) -> String {
    match result {
        Ok(()) => format!("[+]{name} ok\n"),
        Err(reason) => format!("[-]{name} failed: {reason}\n"),
    }
}
