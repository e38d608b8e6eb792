//! The results of a benchmark run, printed as a table or as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
use hearth_client::endpoint::Endpoint;
use hearthdb_workload::load::Samples;
use serde::Serialize;

use super::workload::{RequestSpec, Workload};
use super::{DataArgs, LoadArgs};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_count;

/// Utilization of the busiest thread above which the load generator is considered the bottleneck.
const UTILIZATION_MAX: f64 = 0.9;
/// Fraction of the target rate below which a run is considered to have fallen behind.
const RATE_FRACTION_MIN: f64 = 0.98;
const NS_PER_MS: f64 = 1e6;

/// The raw measurements from which a report is built.
pub(super) struct Measurements {
    pub(super) samples: Samples,
    pub(super) intervals: Vec<IntervalStats>,
    /// Measured duration. Shorter than planned if the run was interrupted.
    pub(super) elapsed: Duration,
    /// Fraction of the time that the load generator was busy, if known.
    pub(super) busy: Option<f64>,
}

/// The report of one benchmark run.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// Workload name, such as `put` or `mixed`.
    workload: &'static str,
    /// Version of the `hearth` executable.
    version: &'static str,
    /// Start time, in RFC 3339 format.
    began: String,
    settings: Settings,
    /// Measured duration, in seconds.
    elapsed_s: f64,
    /// Results per request type.
    requests: Vec<RequestStats>,
    /// Number of failed requests, by reason.
    errors: BTreeMap<String, u64>,
    /// Fraction of the time that the load generator was busy, if known. A value near 1 means that
    /// it was the bottleneck.
    load_busy: Option<f64>,
    seconds: Vec<IntervalStats>,
    /// Latency distribution across all request types.
    spread: Vec<QuantilePoint>,
}

/// The settings of a run.
#[derive(Debug, Serialize)]
pub(super) struct Settings {
    endpoints: Vec<String>,
    connections: u32,
    threads: usize,
    /// Target rate in requests per second, or null if unlimited.
    rate: Option<u32>,
    /// Number of keys, or null if the workload uses none.
    keys: Option<u32>,
    /// Zipf exponent, or null for a uniform key distribution.
    zipf: Option<f64>,
    value_bytes: Option<usize>,
}

/// The results for one request type.
#[derive(Debug, Serialize)]
struct RequestStats {
    name: &'static str,
    /// Number of successful responses.
    answers: u64,
    per_second: f64,
    latency_ms: Latency,
}

/// Latency statistics. All fields are null if there were no responses.
#[derive(Debug, Serialize)]
struct Latency {
    mean: Option<f64>,
    p50: Option<f64>,
    p90: Option<f64>,
    p99: Option<f64>,
    p99_9: Option<f64>,
    max: Option<f64>,
}

/// Statistics for one second of the run. The last interval may be shorter.
#[derive(Debug, Serialize)]
pub(super) struct IntervalStats {
    /// End of the interval, in seconds since the start of the measurement.
    at_s: f64,
    per_second: f64,
    errors: u64,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
    max_ms: Option<f64>,
}

/// One point of the latency distribution.
#[derive(Debug, Serialize)]
struct QuantilePoint {
    /// Fraction of requests that took at most `ms`, such as 0.999.
    quantile: f64,
    ms: f64,
}

impl Settings {
    pub(super) fn new(load: &LoadArgs, data: Option<&DataArgs>, endpoints: &[Endpoint]) -> Self {
        Self {
            endpoints: endpoints.iter().map(Endpoint::to_string).collect(),
            connections: load.connections,
            threads: load.threads,
            rate: load.rate,
            keys: data.map(|data| data.keys),
            zipf: data.and_then(|data| data.zipf),
            value_bytes: data.map(|data| data.value_bytes),
        }
    }
}

impl Report {
    pub(super) fn new(
        workload: &Workload,
        settings: Settings,
        started: SystemTime,
        measurements: Measurements,
    ) -> Self {
        let (all, elapsed) = (measurements.samples, measurements.elapsed);
        let request = |(operation, request): (usize, &RequestSpec)| RequestStats {
            name: request.name,
            answers: all.successes_of(operation),
            per_second: per_second(all.successes_of(operation), elapsed),
            latency_ms: Latency::from_histogram(&all.latency[operation]),
        };
        Self {
            workload: workload.name,
            version: env!("CARGO_PKG_VERSION"),
            began: humantime::format_rfc3339_seconds(started).to_string(),
            settings,
            elapsed_s: elapsed.as_secs_f64(),
            requests: workload.requests.iter().enumerate().map(request).collect(),
            load_busy: measurements.busy,
            seconds: measurements.intervals,
            spread: distribution(&all.all_latencies()),
            errors: all.errors,
        }
    }

    /// Prints the report in the selected format, followed by any warnings about its validity.
    pub(super) fn write(&self, output: &mut Output<'_>) -> Result<(), Failure> {
        match output.format {
            Format::Json => output.json(self)?,
            Format::Table => {
                output.line(&format!("{self}\n"))?;
                output.table(
                    [
                        "REQUEST",
                        "RESPONSES",
                        "PER SECOND",
                        "MEAN MS",
                        "P50 MS",
                        "P90 MS",
                        "P99 MS",
                        "P99.9 MS",
                        "MAX MS",
                    ],
                    self.requests.iter().map(RequestStats::row).collect(),
                )?;
                if !self.errors.is_empty() {
                    output.line("")?;
                    let rows = self
                        .errors
                        .iter()
                        .map(|(reason, count)| [count.to_string(), reason.clone()]);
                    output.table(["ERRORS", "REASON"], rows.collect())?;
                }
            }
        }
        output.flush()?;
        self.warnings().iter().for_each(|warning| output.note(warning));
        Ok(())
    }

    /// Returns an error if any request failed or none succeeded.
    pub(super) fn ensure_success(&self) -> Result<(), Failure> {
        if self.requests.iter().all(|request| request.answers == 0) {
            return Err(Failure::Failed("no request succeeded".to_owned()));
        }
        match self.errors.values().sum::<u64>() {
            0 => Ok(()),
            errors => Err(Failure::Failed(format_count(errors, "request") + " failed")),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let achieved: f64 = self.requests.iter().map(|request| request.per_second).sum();
        if let Some(rate) =
            self.settings.rate.filter(|rate| achieved < f64::from(*rate) * RATE_FRACTION_MIN)
        {
            warnings.push(format!(
                "achieved {achieved:.0} requests per second, below the target of {rate}: the \
                 latencies include queueing delay"
            ));
        }
        if let Some(busy) = self.load_busy.filter(|busy| *busy > UTILIZATION_MAX) {
            warnings.push(format!(
                "the load generator was busy {:.0} % of the time and may be the bottleneck. \
                 Increase --threads or run it on another machine",
                busy * 100.0
            ));
        }
        warnings
    }
}

impl fmt::Display for Report {
    /// Formats the run's settings on one line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { endpoints, connections, rate, keys, zipf, value_bytes, .. } = &self.settings;
        write!(f, "{}: {connections} connections to {}", self.workload, endpoints.join(", "))?;
        if let (Some(keys), Some(value_bytes)) = (keys, value_bytes) {
            write!(f, "; {keys} keys")?;
            if let Some(zipf) = zipf {
                write!(f, " (Zipf exponent {zipf})")?;
            }
            write!(f, ", values of {value_bytes} bytes")?;
        }
        if let Some(rate) = rate {
            write!(f, "; {rate} requests per second")?;
        }
        write!(f, "; {:.1} s", self.elapsed_s)
    }
}

impl RequestStats {
    /// Returns the cells of this request type in the table of results.
    fn row(&self) -> [String; 9] {
        let latency = &self.latency_ms;
        [
            self.name.to_owned(),
            self.answers.to_string(),
            format!("{:.0}", self.per_second),
            format_ms(latency.mean),
            format_ms(latency.p50),
            format_ms(latency.p90),
            format_ms(latency.p99),
            format_ms(latency.p99_9),
            format_ms(latency.max),
        ]
    }
}

impl IntervalStats {
    /// Summarizes the samples recorded between `since` and `until`.
    pub(super) fn new(samples: &Samples, since: Duration, until: Duration) -> Self {
        let latency = Latency::from_histogram(&samples.all_latencies());
        Self {
            at_s: until.as_secs_f64(),
            per_second: per_second(samples.successes(), until - since),
            errors: samples.failures(),
            p50_ms: latency.p50,
            p99_ms: latency.p99,
            max_ms: latency.max,
        }
    }
}

impl fmt::Display for IntervalStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (p50, p99) = (format_ms(self.p50_ms), format_ms(self.p99_ms));
        write!(f, "{:.0}/s, p50 {p50} ms, p99 {p99} ms, {} errors", self.per_second, self.errors)
    }
}

impl Latency {
    fn from_histogram(histogram: &Histogram<u64>) -> Self {
        let at_quantile = |quantile| quantile_ms(histogram, quantile);
        Self {
            mean: (!histogram.is_empty()).then(|| round_ms(histogram.mean() / NS_PER_MS)),
            p50: at_quantile(0.5),
            p90: at_quantile(0.9),
            p99: at_quantile(0.99),
            p99_9: at_quantile(0.999),
            max: at_quantile(1.0),
        }
    }
}

fn quantile_ms(histogram: &Histogram<u64>, quantile: f64) -> Option<f64> {
    (!histogram.is_empty())
        .then(|| round_ms(histogram.value_at_quantile(quantile) as f64 / NS_PER_MS))
}

/// Samples the latency distribution on a logarithmic scale (ten points from p90 to p99, and so on),
/// until less than one request remains in the tail.
fn distribution(histogram: &Histogram<u64>) -> Vec<QuantilePoint> {
    let quantiles = (0..).map(|step| 1.0 - 10_f64.powf(-0.1 * f64::from(step)));
    let quantile_max = 1.0 - 1.0 / (histogram.len().max(1) as f64);
    let point = |quantile| Some(QuantilePoint { quantile, ms: quantile_ms(histogram, quantile)? });
    quantiles.take_while(|quantile| *quantile <= quantile_max).filter_map(point).collect()
}

/// Rounds milliseconds to the nearest microsecond.
fn round_ms(ms: f64) -> f64 {
    (ms * 1e3).round() / 1e3
}

/// Formats a latency for display. Returns an empty string if there were no responses.
fn format_ms(ms: Option<f64>) -> String {
    ms.map_or_default(|ms| format!("{ms:.2}"))
}

fn per_second(count: u64, time: Duration) -> f64 {
    if time.is_zero() { 0.0 } else { count as f64 / time.as_secs_f64() }
}
