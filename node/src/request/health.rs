//! The readiness checks, which the health endpoints of both APIs report.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::request::app::App;

/// The names of the `/readyz` checks: those of [`ready_checks`] in order, and [`pending_setup`].
pub const CHECK_NAMES: [&str; 9] =
    ["running", "store", "member", "leader", "caught_up", "fsync", "state", "disk", "setup"];

/// Returns a failing check until the application's setup has finished. It is not one of the
/// [`ready_checks`], because the node is a healthy member meanwhile.
pub fn pending_setup(app: &App) -> Option<Check> {
    let is_pending = app.is_setting_up.load(Ordering::Relaxed);
    is_pending.then(|| ("setup", Err("the application's setup has not finished".to_owned())))
}

/// Waits until the [`ready_checks`] pass, except those in `excluded`. Returns false if the node
/// stops first.
pub async fn wait_until_ready(app: &Weak<App>, excluded: &[&str]) -> bool {
    let mut delay = Duration::from_millis(5);
    while let Some(app) = app.upgrade().filter(|app| !app.is_stopping()) {
        if unready_reason(&app, excluded).await.is_none() {
            return true;
        }
        drop(app);
        tokio::time::sleep(delay).await;
        delay = (delay + delay / 16).min(Duration::from_secs(1));
    }
    false
}

/// Runs the checks of the node and its store.
pub async fn ready_checks(app: &App) -> Vec<Check> {
    let running = if app.is_stopping() { Err("the node is stopping".to_owned()) } else { Ok(()) };
    let mut checks = vec![("running", running)];
    if let Some(follower) = &app.access.follower {
        checks.push(("caught_up", follower.unready_reason().map_or(Ok(()), |it| Err(it.into()))));
    }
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
    ready_checks(app).await.iter().chain(&pending_setup(app)).map(format_check).collect()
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
