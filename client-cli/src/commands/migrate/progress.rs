//! The progress bar and the notes of a migration, both on stderr.

use std::cell::RefCell;

use indicatif::ProgressBar;

use crate::support::output::{Output, progress_style};

/// Shared by the concurrent parts of a migration. The bar is drawn only on a terminal.
pub(super) struct Progress<'a, 'w> {
    pub(super) bar: ProgressBar,
    output: RefCell<&'a mut Output<'w>>,
}

impl<'a, 'w> Progress<'a, 'w> {
    pub(super) fn new(output: &'a mut Output<'w>) -> Self {
        Self { bar: ProgressBar::no_length(), output: RefCell::new(output) }
    }

    /// Starts a step that reads about `keys` keys, or with `None` one that shows only its message.
    pub(super) fn start(&self, step: &'static str, keys: Option<u64>) {
        let template = match keys {
            Some(_) => "{msg:9} {bar:30} {human_pos} of {human_len} keys, {eta} left",
            None => "{msg}",
        };
        self.bar.set_style(progress_style(template));
        self.bar.reset();
        self.bar.set_length(keys.unwrap_or(0));
        self.bar.set_message(step);
    }

    pub(super) fn note(&self, text: &str) {
        self.bar.suspend(|| self.output.borrow_mut().note(text));
    }
}

impl Drop for Progress<'_, '_> {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
