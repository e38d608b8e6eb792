//! Overlaps the requests for pages with the work on them.

use indicatif::ProgressBar;
use tokio::task::spawn_blocking;

use super::failure::Failure;

/// Visits each page on another thread, while the node prepares the next. `visit` returns the number of
/// its items.
pub(crate) async fn pipeline<P: Send + 'static, S: Send + 'static>(
    mut next_page: impl AsyncFnMut() -> Result<Option<P>, Failure>,
    mut state: S,
    visit: impl Fn(&mut S, P) -> Result<usize, Failure> + Copy + Send + 'static,
    progress: ProgressBar,
) -> Result<S, Failure> {
    let mut next = next_page().await;
    while let Some(page) = next? {
        let visited = spawn_blocking(move || visit(&mut state, page).map(|count| (state, count)));
        next = next_page().await;
        let count;
        (state, count) = visited.await.map_err(|error| Failure::Failed(error.to_string()))??;
        progress.inc(count as u64);
    }
    Ok(state)
}
