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
        let (before, after) = (read(&self.before)?, read(&self.after)?);
        if before.workload != after.workload {
            let (before, after) = (before.workload, after.workload);
            return Err(Failure::Failed(format!(
                "cannot compare different workloads: {before} and {after}"
            )));
        }
        let mut measures = Vec::new();
        for request in &before.requests {
            let Some(other) = after
                .requests
                .iter()
                .find(|other| other.name == request.name)
            else {
                continue;
            };
            let pairs = metrics(request).into_iter().zip(metrics(other));
            measures
                .extend(pairs.map(|((measure, before), (_, after))| {
                    (&request.name, measure, before, after)
                }));
        }
        match output.format {
            Format::Table => {
                let row = |(request, measure, before, after): (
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
                    [request.clone(), measure.to_owned(), before, after, ratio]
                };
                let rows = measures.into_iter().map(row).collect();
                output.table(["REQUEST", "MEASURE", "BEFORE", "AFTER", "RATIO"], rows)?;
            }
            Format::Json => {
                let json = |(request, measure, before, after): (
                    &String,
                    &str,
                    Option<f64>,
                    Option<f64>,
                )| {
                    serde_json::json!({"request": request, "measure": measure, "before": before, "after": after,
                        "ratio": ratio(before, after)})
                };
                output.json(&measures.into_iter().map(json).collect::<Vec<_>>())?;
            }
        }
        output.finish()?;
        if before.settings != after.settings {
            output.note(&format!(
                "the runs used different settings: {before}; {after}"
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

fn read(path: &Path) -> Result<Report, Failure> {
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
