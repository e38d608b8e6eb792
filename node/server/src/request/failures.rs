//! The log of the requests that fail with a server error, and their summary for the status.
//!
//! Each kind of failure, which is a route with a status and a code, has its own rate limit. A flood of
//! one kind therefore hides no other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::StatusCode;
use hearthdb_api::service::RequestFailure;
use hearthdb_api::tokens::redact;
use hearthdb_monitoring::metrics::counter;
use parking_lot::Mutex;
use prometheus::{IntCounter, Registry};

use crate::request::record::{ACCESS_LOG_TARGET, to_logged_ms};

/// Each kind logs up to this many lines at once, and then one per [`LINE_INTERVAL`].
const BURST_LINES_MAX: u32 = 100;
const LINE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which suppressed lines are reported, if no line of their kind has done so.
const SUPPRESSED_REPORT_DELAY: Duration = Duration::from_secs(2);
/// The period of [`RequestFailure::last_minute`].
const WINDOW_SECONDS: u64 = 60;
/// Maximum number of tracked kinds. Beyond it, the one that has been quiet for longest is forgotten.
const KINDS_MAX: usize = 1024;
/// Number of kinds in the status, unless more have occurred in the last minute, and their maximum.
const LISTED_KINDS: usize = 10;
const LISTED_KINDS_MAX: usize = 32;
/// Maximum length of a cause in the status. The log has all of it.
const LISTED_ERROR_BYTES_MAX: usize = 512;
/// The route that the displays themselves request, also from nodes that have no store.
const STATUS_ROUTE: &str = "/v1/cluster";

/// A request that has failed.
#[derive(Clone, Copy)]
pub struct FailedRequest<'a> {
    pub request_id: &'a str,
    pub client: IpAddr,
    pub method: &'a str,
    /// The route template, which must not come from the client.
    pub route: &'a str,
    pub status: StatusCode,
    pub code: Option<&'static str>,
    /// The cause.
    pub error: &'a str,
    pub elapsed: Duration,
    pub origin: Origin,
}

/// The party that a failure points to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Node,
    /// The application's code.
    Handler,
    /// The client, although etcd's protocol makes it a server error. The status omits it.
    Client,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    route: String,
    status: u16,
    code: Option<&'static str>,
}

/// The failures of one kind.
struct Tally {
    /// The time at which the whole burst is available again.
    rested_at: Instant,
    /// Number of lines that were suppressed, and not reported yet.
    suppressed: u64,
    is_report_scheduled: bool,
    /// The counts of the last minute, by the second since [`Failures::started`].
    seconds: VecDeque<(u64, u64)>,
    latest: (Instant, SystemTime),
    /// The ID and the cause of the latest request that was within the rate limit.
    example: (Option<String>, String),
    is_listed: bool,
}

/// The failed requests of a node.
pub struct Failures {
    started: Instant,
    kinds: Arc<Mutex<BTreeMap<Kind, Tally>>>,
    suppressed: IntCounter,
}

impl Failures {
    pub(super) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let help = "Number of failed requests that were not logged because of the rate limit.";
        let suppressed = counter(registry, "hearth_log_failures_dropped_total", help)?;
        Ok(Self { started: Instant::now(), kinds: Arc::default(), suppressed })
    }

    /// Counts a failure, and logs it if it is a server error within the rate limit. Overload is only
    /// counted, because a refusal must stay cheap and names its own cause.
    pub fn record(&self, failure: &FailedRequest<'_>) {
        let Some(suppressed) = self.count(failure, Instant::now()) else { return };
        let FailedRequest { request_id, client, method, route, code, .. } = *failure;
        let (status, error) = (failure.status.as_u16(), redact(failure.error));
        let duration_ms = to_logged_ms(failure.elapsed);
        let suppressed = Some(suppressed).filter(|count| *count > 0);
        if failure.origin == Origin::Handler {
            tracing::error!(
                target: ACCESS_LOG_TARGET,
                request_id, route, %client, method, status, duration_ms, code, error, suppressed,
                "a handler failed"
            );
        } else {
            tracing::warn!(
                target: ACCESS_LOG_TARGET,
                request_id, route, %client, method, status, duration_ms, code, error, suppressed,
                "request failed"
            );
        }
    }

    /// Returns `None` if no line is due, or else the number of unreported suppressed lines.
    fn count(&self, failure: &FailedRequest<'_>, now: Instant) -> Option<u64> {
        let FailedRequest { route, status, code, error, .. } = *failure;
        let kind = Kind { route: route.to_owned(), status: status.as_u16(), code };
        let mut kinds = self.kinds.lock();
        if kinds.len() >= KINDS_MAX && !kinds.contains_key(&kind) {
            let quietest = kinds.iter().min_by_key(|(_, tally)| tally.latest.0)?.0.clone();
            kinds.remove(&quietest);
        }
        let tally = kinds.entry(kind.clone()).or_insert_with(|| Tally::new(now));
        tally.is_listed |= failure.origin != Origin::Client && route != STATUS_ROUTE;
        tally.latest = (now, SystemTime::now());
        let second = (now - self.started).as_secs();
        match tally.seconds.back_mut() {
            Some((last, count)) if *last >= second => *count += 1,
            _ => {
                tally.seconds.retain(|(earlier, _)| earlier + WINDOW_SECONDS > second);
                tally.seconds.push_back((second, 1));
            }
        }
        let is_logged = status.is_server_error();
        let rested_at = tally.rested_at.max(now) + LINE_INTERVAL;
        if rested_at - now <= LINE_INTERVAL * BURST_LINES_MAX {
            let error = redact(error);
            let error = error[..error.floor_char_boundary(LISTED_ERROR_BYTES_MAX)].to_owned();
            tally.example = (is_logged.then(|| failure.request_id.to_owned()), error);
            tally.rested_at = rested_at;
            return is_logged.then(|| std::mem::take(&mut tally.suppressed));
        }
        if is_logged {
            self.suppressed.inc();
            tally.suppressed += 1;
            if !std::mem::replace(&mut tally.is_report_scheduled, true) {
                tokio::spawn(report_suppressed(Arc::clone(&self.kinds), kind));
            }
        }
        None
    }

    /// Returns the latest kinds of failure, the latest first.
    pub fn list(&self) -> Vec<RequestFailure> {
        self.list_at(Instant::now())
    }

    fn list_at(&self, now: Instant) -> Vec<RequestFailure> {
        let second = (now - self.started).as_secs();
        let kinds = self.kinds.lock();
        let mut listed = Vec::from_iter(kinds.iter().filter(|(_, tally)| tally.is_listed));
        listed.sort_by_key(|(_, tally)| Reverse(tally.latest.0));
        let failures = listed.into_iter().take(LISTED_KINDS_MAX).map(|(kind, tally)| {
            let recent = tally.seconds.iter().filter(|(at, _)| at + WINDOW_SECONDS > second);
            RequestFailure {
                route: kind.route.clone(),
                status: kind.status,
                code: kind.code.map(str::to_owned),
                last_minute: recent.map(|(_, count)| count).sum(),
                time: humantime::format_rfc3339_seconds(tally.latest.1).to_string(),
                request_id: tally.example.0.clone(),
                error: Some(tally.example.1.clone()),
            }
        });
        let failures = failures.enumerate();
        let failures = failures.filter(|(index, it)| *index < LISTED_KINDS || it.last_minute > 0);
        failures.map(|(_, failure)| failure).collect()
    }
}

impl Tally {
    fn new(now: Instant) -> Self {
        Self {
            rested_at: now,
            suppressed: 0,
            is_report_scheduled: false,
            seconds: VecDeque::new(),
            latest: (now, SystemTime::now()),
            example: Default::default(),
            is_listed: false,
        }
    }
}

/// Reports the end of a flood, which no further line may follow.
async fn report_suppressed(kinds: Arc<Mutex<BTreeMap<Kind, Tally>>>, kind: Kind) {
    tokio::time::sleep(SUPPRESSED_REPORT_DELAY).await;
    let suppressed = kinds.lock().get_mut(&kind).map_or(0, |tally| {
        tally.is_report_scheduled = false;
        std::mem::take(&mut tally.suppressed)
    });
    if suppressed > 0 {
        let Kind { route, status, code } = kind;
        tracing::warn!(
            target: ACCESS_LOG_TARGET,
            route, status, code, suppressed,
            "more requests failed than are logged"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(route: &str, status: u16) -> FailedRequest<'_> {
        FailedRequest {
            request_id: "id",
            client: [127, 0, 0, 1].into(),
            method: "GET",
            route,
            status: StatusCode::from_u16(status).unwrap(),
            code: None,
            error: "cause",
            elapsed: Duration::ZERO,
            origin: Origin::Node,
        }
    }

    #[tokio::test]
    async fn each_kind_has_its_own_limit_and_counts_what_it_drops() {
        let failures = Failures::register(&Registry::new()).unwrap();
        let (now, flood) = (failures.started, failure("/a", 503));
        assert_eq!((0..250).filter_map(|_| failures.count(&flood, now)).count(), 100);
        assert_eq!(failures.suppressed.get(), 150);
        assert_eq!(failures.count(&failure("/a", 500), now), Some(0));
        assert_eq!(failures.count(&failure("/b", 503), now), Some(0));
        assert_eq!(failures.count(&flood, now + LINE_INTERVAL), Some(150));
        assert_eq!(failures.count(&flood, now + LINE_INTERVAL), None);
    }

    #[test]
    fn status_counts_the_last_minute_and_keeps_the_latest_kinds() {
        let failures = Failures::register(&Registry::new()).unwrap();
        let at = |seconds| failures.started + Duration::from_secs(seconds);
        let counts =
            |seconds| Vec::from_iter(failures.list_at(at(seconds)).iter().map(|it| it.last_minute));
        failures.count(&failure("/a", 500), at(0));
        failures.count(&failure("/a", 500), at(30));
        assert_eq!(failures.count(&failure("/a", 429), at(31)), None);
        failures.count(&failure(STATUS_ROUTE, 503), at(32));
        failures.count(&FailedRequest { origin: Origin::Client, ..failure("/c", 501) }, at(32));
        assert_eq!([counts(59), counts(60), counts(91)], [[1, 2], [1, 1], [0, 0]]);
        for route in 0..2 * KINDS_MAX {
            failures.count(&failure(&route.to_string(), 500), at(100));
        }
        assert_eq!(failures.kinds.lock().len(), KINDS_MAX);
        assert_eq!([counts(100).len(), counts(160).len()], [LISTED_KINDS_MAX, LISTED_KINDS]);
    }
}
