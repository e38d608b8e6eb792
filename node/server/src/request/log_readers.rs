//! The clients whose reading of the log was recently audited. A line for every poll would displace
//! the lines that they came to read.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The route whose successful requests are audited once per client and [`PERIOD`].
pub(super) const ROUTE: &str = "/v1/logs";
const PERIOD: Duration = Duration::from_mins(10);
/// Maximum number of remembered clients. Every read of a further client is audited.
const READERS_MAX: usize = 64;

/// The principal, the address and the time of each remembered audit line.
#[derive(Default)]
pub(crate) struct LogReaders(Mutex<Vec<(String, IpAddr, Instant)>>);

impl LogReaders {
    /// Records a read, and returns whether a recent audit line already names its client.
    pub(super) fn is_repeat(&self, principal: &str, address: IpAddr, now: Instant) -> bool {
        let mut readers = self.0.lock();
        readers.retain(|(_, _, audited)| now - *audited < PERIOD);
        let is_repeat = readers.iter().any(|(name, from, _)| name == principal && *from == address);
        if !is_repeat && readers.len() < READERS_MAX {
            readers.push((principal.to_owned(), address, now));
        }
        is_repeat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_log_reader_is_audited_once_per_period() {
        let (readers, start) = (LogReaders::default(), Instant::now());
        let read = |name, host: u8, minute| {
            readers.is_repeat(name, [10, 0, 0, host].into(), start + Duration::from_mins(minute))
        };
        for (name, host, minute, is_repeat) in [
            ("ada", 1, 0, false),
            ("ada", 1, 9, true),
            ("bob", 1, 9, false),
            ("ada", 2, 9, false),
            ("ada", 1, 10, false),
            ("bob", 1, 10, true),
        ] {
            assert_eq!(read(name, host, minute), is_repeat, "{name} {host} {minute}");
        }
        let repeats = (0..100).chain(0..100).filter(|host| read("eve", *host, 30));
        assert_eq!(repeats.count(), READERS_MAX);
    }
}
