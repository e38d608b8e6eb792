//! Overlaps the requests for pages with the work on them.

use indicatif::ProgressBar;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::failure::Failure;

/// Maximum number of pages that wait for their visit.
const WAITING_PAGES_MAX: usize = 2;

/// Visits each page on another thread, while the node prepares the next. `visit` returns the number of
/// its items.
pub(crate) async fn pipeline<P: Send + 'static, S: Send + 'static>(
    mut next_page: impl AsyncFnMut() -> Result<Option<P>, Failure>,
    mut state: S,
    visit: impl Fn(&mut S, P) -> Result<usize, Failure> + Send + 'static,
    progress: ProgressBar,
) -> Result<S, Failure> {
    let (sender, mut receiver) = mpsc::channel(WAITING_PAGES_MAX);
    // The bar must vanish as soon as this is cancelled.
    let weak_progress = progress.downgrade();
    let visited = spawn_blocking(move || {
        while let Some(page) = receiver.blocking_recv() {
            let count = visit(&mut state, page)?;
            if let Some(progress) = weak_progress.upgrade() {
                progress.inc(count as u64);
            }
        }
        Ok::<_, Failure>(state)
    });
    let read = async move {
        // There is no slot once a visit has failed.
        while let Ok(slot) = sender.reserve().await
            && let Some(page) = next_page().await?
        {
            slot.send(page);
        }
        Ok::<_, Failure>(())
    };
    let read = read.await;
    let state = visited.await.map_err(|error| Failure::Failed(error.to_string()))??;
    read.map(|()| state)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads pages from 0 to 9. Reading the page `unreadable` fails, and so does visiting `invalid`.
    async fn run(unreadable: u8, invalid: u8) -> Result<Vec<u8>, Failure> {
        let mut pages = 0..10;
        let next_page = async || match pages.next() {
            Some(page) if page == unreadable => Err(Failure::Failed("unreadable".to_owned())),
            page => Ok(page),
        };
        let visit = move |visited: &mut Vec<u8>, page: u8| {
            visited.push(page);
            if page == invalid { Err(Failure::Failed("invalid".to_owned())) } else { Ok(1) }
        };
        pipeline(next_page, Vec::new(), visit, ProgressBar::hidden()).await
    }

    #[tokio::test]
    async fn visits_the_pages_in_order_until_the_first_failure() {
        assert_eq!(run(10, 10).await.unwrap(), Vec::from_iter(0..10));
        for (unreadable, invalid, expected) in
            [(5, 10, "unreadable"), (10, 0, "invalid"), (10, 9, "invalid"), (5, 4, "invalid")]
        {
            let result = run(unreadable, invalid).await;
            assert!(matches!(result, Err(Failure::Failed(reason)) if reason == expected));
        }
    }
}
