//! Exemplars, which link histogram buckets to traces, and the OpenMetrics encoding that carries
//! them.
//!
//! The `prometheus` crate supports neither, so this module stores the latest exemplar of each
//! bucket and [`encode`] writes OpenMetrics:
//! <https://github.com/prometheus/OpenMetrics/blob/main/specification/OpenMetrics.md>.

use std::collections::HashMap;
use std::fmt::{self, Write};
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};

use crate::traces::TraceContext;

/// The content type of the output of [`encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The latest traced observation for each bucket of one histogram. Holds at most one exemplar per
/// bucket series.
#[derive(Debug)]
pub struct Exemplars {
    family: &'static str,
    /// The names of the labels that distinguish the histogram's series.
    labels: Vec<&'static str>,
    /// Upper bounds of all buckets except the last, in ascending order.
    bounds: Vec<f64>,
    latest: Mutex<HashMap<(Vec<String>, usize), Exemplar>>,
}

#[derive(Debug, Clone, Copy)]
struct Exemplar {
    value: f64,
    trace_id: u128,
    timestamp: SystemTime,
}

impl Exemplars {
    /// Creates an exemplar store for the histogram `family`, whose series are distinguished by
    /// `labels`.
    pub fn new(family: &'static str, labels: &[&'static str], bounds: Vec<f64>) -> Self {
        Self {
            family,
            labels: labels.to_vec(),
            bounds,
            latest: Mutex::default(),
        }
    }

    /// Records that `trace` observed `value` in the series with the given label values.
    pub fn record(&self, labels: &[&str], value: f64, trace: TraceContext) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        let exemplar = Exemplar {
            value,
            trace_id: trace.trace_id,
            timestamp: SystemTime::now(),
        };
        let labels = labels.iter().map(|label| (*label).to_owned()).collect();
        self.latest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert((labels, bucket), exemplar);
    }

    fn find(&self, family: &MetricFamily, metric: &Metric, bucket: usize) -> Option<Exemplar> {
        if family.name() != self.family {
            return None;
        }
        let value = |name: &&str| {
            let pair = metric
                .get_label()
                .iter()
                .find(|pair| pair.name() == *name)?;
            Some(pair.value().to_owned())
        };
        let labels = self.labels.iter().map(value).collect::<Option<Vec<_>>>()?;
        self.latest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&(labels, bucket))
            .copied()
    }
}

/// Encodes `families` and `exemplars` as OpenMetrics text. Serve it with [`CONTENT_TYPE`].
///
/// # Errors
/// Never fails in practice, because it writes to a `String`.
pub fn encode(families: &[MetricFamily], exemplars: &Exemplars) -> Result<String, fmt::Error> {
    let mut text = String::new();
    for family in families {
        // In OpenMetrics, the `_total` suffix belongs to a counter's samples, not to its family
        // name.
        let (kind, suffix) = match family.get_field_type() {
            MetricType::COUNTER => ("counter", "_total"),
            MetricType::GAUGE => ("gauge", ""),
            MetricType::HISTOGRAM => ("histogram", ""),
            // The `prometheus` crate produces neither type.
            MetricType::SUMMARY | MetricType::UNTYPED => continue,
        };
        let name = family.name().strip_suffix(suffix).unwrap_or(family.name());
        writeln!(text, "# HELP {name} {}", Escaped(family.help()))?;
        writeln!(text, "# TYPE {name} {kind}")?;
        for metric in family.get_metric() {
            let labels = metric.get_label();
            match family.get_field_type() {
                MetricType::COUNTER => {
                    write_sample(
                        &mut text,
                        name,
                        "_total",
                        labels,
                        None,
                        metric.get_counter().get_value(),
                    )?;
                }
                MetricType::GAUGE => {
                    write_sample(
                        &mut text,
                        name,
                        "",
                        labels,
                        None,
                        metric.get_gauge().get_value(),
                    )?;
                }
                MetricType::HISTOGRAM => write_histogram(&mut text, family, metric, exemplars)?,
                MetricType::SUMMARY | MetricType::UNTYPED => {}
            }
        }
    }
    text.push_str("# EOF\n");
    Ok(text)
}

fn write_histogram(
    text: &mut String,
    family: &MetricFamily,
    metric: &Metric,
    exemplars: &Exemplars,
) -> fmt::Result {
    let (name, labels, histogram) = (family.name(), metric.get_label(), metric.get_histogram());
    let bounded = histogram
        .get_bucket()
        .iter()
        .filter(|bucket| bucket.upper_bound().is_finite());
    let buckets = bounded.map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
    for (index, (bound, count)) in buckets
        .chain([(f64::INFINITY, histogram.get_sample_count())])
        .enumerate()
    {
        write_sample(
            text,
            name,
            "_bucket",
            labels,
            Some(("le", bound)),
            count as f64,
        )?;
        if let Some(Exemplar {
            value,
            trace_id,
            timestamp,
        }) = exemplars.find(family, metric, index)
        {
            let seconds = timestamp
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs_f64();
            // The exemplar goes on the same line as the sample, so remove the newline.
            text.pop();
            writeln!(
                text,
                " # {{trace_id=\"{trace_id:032x}\"}} {value} {seconds:.3}"
            )?;
        }
    }
    write_sample(text, name, "_sum", labels, None, histogram.get_sample_sum())?;
    write_sample(
        text,
        name,
        "_count",
        labels,
        None,
        histogram.get_sample_count() as f64,
    )
}

/// Writes one sample line. `bound` is an additional label with a numeric value.
fn write_sample(
    text: &mut String,
    name: &str,
    suffix: &str,
    labels: &[LabelPair],
    bound: Option<(&str, f64)>,
    value: f64,
) -> fmt::Result {
    write!(text, "{name}{suffix}")?;
    let mut separator = '{';
    for pair in labels {
        write!(
            text,
            "{separator}{}=\"{}\"",
            pair.name(),
            Escaped(pair.value())
        )?;
        separator = ',';
    }
    if let Some((label, bound)) = bound {
        write!(text, "{separator}{label}=\"{}\"", Number(bound))?;
        separator = ',';
    }
    if separator == ',' {
        text.push('}');
    }
    writeln!(text, " {}", Number(value))
}

/// Formats a number like the Prometheus text format does, so that a series has the same labels in
/// both formats.
struct Number(f64);

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            f64::INFINITY => f.write_str("+Inf"),
            f64::NEG_INFINITY => f.write_str("-Inf"),
            number => write!(f, "{number}"),
        }
    }
}

struct Escaped<'a>(&'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|character| match character {
            '\\' => f.write_str("\\\\"),
            '\n' => f.write_str("\\n"),
            '"' => f.write_str("\\\""),
            other => f.write_char(other),
        })
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, Opts, Registry};

    use super::*;

    #[test]
    fn encodes_each_metric_type_as_openmetrics() {
        let registry = Registry::new();
        let counter =
            IntCounter::with_opts(Opts::new("a_total", "Says \"a\".").const_label("l", "x\"y\n"))
                .unwrap();
        let gauge = IntGauge::new("b", "B.").unwrap();
        let options = HistogramOpts::new("c_seconds", "C.")
            .buckets(vec![0.5, 1.0])
            .const_label("route", "/c");
        let histogram = Histogram::with_opts(options).unwrap();
        counter.inc_by(3);
        gauge.set(-1);
        registry.register(Box::new(counter)).unwrap();
        registry.register(Box::new(gauge)).unwrap();
        registry.register(Box::new(histogram.clone())).unwrap();
        let exemplars = Exemplars::new("c_seconds", &["route"], vec![0.5, 1.0]);
        for (seconds, trace_id) in [(0.75, 1), (1.0, 2), (7.5, 0xabc)] {
            histogram.observe(seconds);
            exemplars.record(
                &["/c"],
                seconds,
                TraceContext {
                    trace_id,
                    span_id: 1,
                },
            );
        }
        exemplars.record(
            &["/other"],
            0.1,
            TraceContext {
                trace_id: 9,
                span_id: 1,
            },
        );

        let text = encode(&registry.gather(), &exemplars).unwrap();
        // Strip each exemplar's timestamp, which follows the last space.
        let lines = text.lines().map(|line| match line.split_once(" # {") {
            Some(_) => line.rsplit_once(' ').unwrap().0,
            None => line,
        });
        let expected = r#"# HELP a Says \"a\".
# TYPE a counter
a_total{l="x\"y\n"} 3
# HELP b B.
# TYPE b gauge
b -1
# HELP c_seconds C.
# TYPE c_seconds histogram
c_seconds_bucket{route="/c",le="0.5"} 0
c_seconds_bucket{route="/c",le="1"} 2 # {trace_id="00000000000000000000000000000002"} 1
c_seconds_bucket{route="/c",le="+Inf"} 3 # {trace_id="00000000000000000000000000000abc"} 7.5
c_seconds_sum{route="/c"} 9.25
c_seconds_count{route="/c"} 3
# EOF"#;
        assert_eq!(lines.collect::<Vec<_>>().join("\n"), expected);
    }
}
