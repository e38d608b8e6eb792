//! Limits for which requests are refused, and how often each of them was the reason.

use prometheus::{IntCounter, IntCounterVec, Opts, Registry};

/// Declares [`Limit`] with the configuration key of each.
macro_rules! limits {
    ($($variant:ident $key:literal)*) => {
        /// What a request was too much for.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Limit { $($variant),* }

        impl Limit {
            const ALL: &[Self] = &[$(Self::$variant),*];

            /// The configuration key that raises it.
            pub(super) fn key(self) -> &'static str {
                match self { $(Self::$variant => $key),* }
            }
        }
    };
}

limits! {
    CpuWaiting       "compute.cpu.waiting_max"
    ProgramsWaiting  "compute.local_program.waiting_max"
    BufferBytes      "http.buffer_bytes_max"
    BulkShare        "http.bulk_share_percent"
    HeadBytes        "http.head_bytes_max"
    Headers          "http.headers_max"
    Reads            "http.reads_max"
    UriBytes         "http.uri_bytes_max"
    Writes           "http.writes_max"
    // Or `idempotency.keys_max`, which few set.
    AnswersBytes     "idempotency.bytes_max"
    LogReaders       "log.readers_max"
    Proposals        "raft.proposals_max"
    DataBytes        "storage.data_bytes_max"
    DiskFree         "storage.disk_free_min"
    Streams          "watch.streams_max"
}

/// Counts refusals by limit.
pub(crate) struct Refusals([IntCounter; Limit::ALL.len()]);

impl Refusals {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let refused = IntCounterVec::new(
            Opts::new(
                "hearth_http_refused_total",
                "Requests refused because of a limit, by its configuration key; that of the leader, if the leader refused.",
            ),
            &["key"],
        )?;
        registry.register(Box::new(refused.clone()))?;
        // All are present from the start, so that rates begin at zero; and none is looked up again.
        Ok(Self(std::array::from_fn(|limit| refused.with_label_values(&[Limit::ALL[limit].key()]))))
    }

    pub(super) fn count(&self, limit: Limit) {
        self.0[limit as usize].inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, Task};

    #[test]
    fn every_limit_has_its_own_counter_and_is_a_configuration_key() {
        let refusals = Refusals::register(&Registry::new()).unwrap();
        let Ok(Task::Print(configuration)) = config::load(["hearthd", "--print-config"].map(Into::into))
        else {
            panic!("no configuration is printed");
        };
        for (times, limit) in (1..).zip(Limit::ALL) {
            let (section, name) = limit.key().split_once('.').unwrap();
            let (_, keys) = configuration.split_once(&format!("[{section}]\n")).unwrap();
            let (keys, _) = keys.split_once("\n[").unwrap_or((keys, ""));
            assert!(keys.contains(&format!("\n{} = ", name.replace('.', "_"))), "{section}.{name} is no key");
            (0..times).for_each(|_| refusals.count(*limit));
        }
        let counted: Vec<u64> = refusals.0.iter().map(IntCounter::get).collect();
        assert!(counted.iter().copied().eq(1..=Limit::ALL.len() as u64), "{counted:?}");
    }
}
