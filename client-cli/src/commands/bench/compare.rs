//! `hearth bench compare`

use std::path::{Path, PathBuf};

use super::report::{Latency, Report, RequestStats};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Compares two runs saved with -o json. Shows each metric before and after, and their ratio.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hearth bench put -o json >before.json\n  hearth bench put -o json \
        >after.json\n  hearth bench compare before.json after.json"
)]
pub struct Compare {
    /// JSON report of the baseline run
    pub before: PathBuf,
    /// JSON report of the run to compare with the baseline
    pub after: PathBuf,
}

impl Compare {
    /// Reads both reports and prints the comparison.
    pub(super) fn run(self, output: &mut Output<'_>) -> Result<(), Failure> {
        let (before, after) = (read_report(&self.before)?, read_report(&self.after)?);
        if before.workload != after.workload {
            let (before, after) = (before.workload, after.workload);
            return Err(Failure::Failed(format!(
                "cannot compare different workloads: {before} and {after}"
            )));
        }
        let mut comparisons = Vec::new();
        for request in &before.requests {
            let Some(other) = after
                .requests
                .iter()
                .find(|other| other.name == request.name)
            else {
                continue;
            };
            let pairs = metrics(request).into_iter().zip(metrics(other));
            comparisons.extend(
                pairs.map(|((metric, before), (_, after))| (&request.name, metric, before, after)),
            );
        }
        match output.format {
            Format::Table => {
                let row = |(request, metric, before, after): (
                    &String,
                    &str,
                    Option<f64>,
                    Option<f64>,
                )| {
                    let format_cell = |value: Option<f64>| value.map(|value| format!("{value:.2}"));
                    let cells = [
                        format_cell(before),
                        format_cell(after),
                        format_cell(ratio(before, after)),
                    ];
                    let [before, after, ratio] = cells.map(Option::unwrap_or_default);
                    [request.clone(), metric.to_owned(), before, after, ratio]
                };
                let rows = comparisons.into_iter().map(row).collect();
                output.table(["REQUEST", "MEASURE", "BEFORE", "AFTER", "RATIO"], rows)?;
            }
            Format::Json => {
                let json = |(request, metric, before, after): (
                    &String,
                    &str,
                    Option<f64>,
                    Option<f64>,
                )| {
                    serde_json::json!({
                        "request": request,
                        "measure": metric,
                        "before": before,
                        "after": after,
                        "ratio": ratio(before, after),
                    })
                };
                output.json(&comparisons.into_iter().map(json).collect::<Vec<_>>())?;
            }
        }
        output.flush()?;
        if before.settings != after.settings {
            output.note(&format!(
                "the runs used different settings: first ({}), second ({})",
                describe_settings(&before),
                describe_settings(&after)
            ));
        }
        for (run, errors) in [("first", &before.errors), ("second", &after.errors)] {
            if !errors.is_empty() {
                output.note(&format!(
                    "the {run} run had {} failed requests",
                    errors.values().sum::<u64>()
                ));
            }
        }
        Ok(())
    }
}

/// Formats all settings of a run, including the thread count that its summary line omits.
fn describe_settings(report: &Report) -> String {
    match report.settings.threads {
        // `bench watch` has no `--threads`.
        0 => report.to_string(),
        1 => format!("{report}; 1 thread"),
        threads => format!("{report}; {threads} threads"),
    }
}

fn read_report(path: &Path) -> Result<Report, Failure> {
    let (name, failed) = (path.display(), Failure::Failed);
    let bytes =
        std::fs::read(path).map_err(|error| failed(format!("cannot read {name}: {error}")))?;
    serde_json::from_slice(&bytes).map_err(|error| {
        failed(format!(
            "{name} is not a benchmark report saved with -o json: {error}"
        ))
    })
}

fn metrics(request: &RequestStats) -> [(&'static str, Option<f64>); 7] {
    let Latency {
        mean,
        p50,
        p90,
        p99,
        p99_9,
        max,
    } = request.latency_ms;
    [
        ("per second", Some(request.per_second)),
        ("mean ms", mean),
        ("p50 ms", p50),
        ("p90 ms", p90),
        ("p99 ms", p99),
        ("p99.9 ms", p99_9),
        ("max ms", max),
    ]
}

fn ratio(before: Option<f64>, after: Option<f64>) -> Option<f64> {
    Some(after? / before.filter(|before| *before > 0.0)?)
}
