//! Cuts the power at a chosen step of an operation that is too short to hit by timing.
//!
//! A *step* is an fsync, a rename or an unlink, since only these change the durable state. The log
//! is synced continuously, so its steps are not counted.

/// The step before which the power fails.
#[derive(Clone, Copy, Debug)]
pub struct Trigger {
    /// Only steps of threads whose names start with this are counted.
    pub thread: &'static str,
    /// Counting begins with a step on a file whose name contains this.
    pub first_file: &'static str,
    /// Number of counted steps that complete.
    pub steps: u32,
}

impl Trigger {
    /// Counts a step on `file` by the thread named `thread`. Returns whether the power must fail.
    pub(super) fn count(&mut self, thread: &str, file: &str) -> bool {
        let is_counted = thread.starts_with(self.thread) && file.contains(self.first_file);
        if !is_counted || file.contains(".wal") || file.contains("metadata") {
            return false;
        }
        self.first_file = "";
        let is_due = self.steps == 0;
        self.steps = self.steps.saturating_sub(1);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_steps_of_one_thread_from_first_file() {
        let mut trigger = Trigger { thread: "checkpoint", first_file: "values-", steps: 2 };
        for (thread, file, is_due) in [
            ("checkpoint", "manifest", false),
            ("other", "values-1", false),
            ("checkpoint", "values-2", false),
            ("checkpoint", "1.wal", false),
            ("checkpoint", "journal-1", false),
            ("checkpoint", "manifest", true),
        ] {
            assert_eq!(trigger.count(thread, file), is_due, "{thread}: {file}");
        }
    }
}
