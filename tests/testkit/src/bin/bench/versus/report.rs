//! Markdown tables of the medians and their ratios, and the README's chart.

use std::array;
use std::collections::BTreeMap;
use std::fmt::{self, Write};

use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;

use super::target::System;
use super::workloads::{Action, Workload};
use crate::output::{self, format_value};

const METRICS: [&str; 8] = [
    "op/s",
    "p50 ms",
    "p99 ms",
    "server CPU µs/op",
    "client CPU µs/op",
    // For each member, and only under `tests/testkit/limits`.
    "KiB written/op",
    "writes/op",
    "flushes/op",
];
const RATE: usize = 0;
const SERVER_CPU: usize = 3;
const SYSTEMS: [System; 3] = [System::Hearth, System::Baseline, System::Etcd];

/// Measured values, in the order of [`METRICS`].
pub type Metrics = [f64; METRICS.len()];

#[derive(Default)]
pub struct Report {
    pub workloads: Vec<Workload>,
    /// Versions by system.
    pub versions: BTreeMap<System, String>,
    /// Results by workload and system.
    pub rounds: BTreeMap<(&'static str, System), Vec<Metrics>>,
}

impl Report {
    fn medians(&self, workload: &'static str, system: System) -> Option<Metrics> {
        Some(output::medians(self.rounds.get(&(workload, system))?))
    }

    /// Divides Hearth's medians by those of `other`, for the workloads that count in the mean.
    fn ratios(&self, other: System) -> Vec<(&'static str, Metrics)> {
        self.workloads
            .iter()
            .filter(|workload| !matches!(workload.action, Action::Resume(_)))
            .filter_map(|&Workload { name, .. }| {
                let (ours, theirs) =
                    (self.medians(name, System::Hearth)?, self.medians(name, other)?);
                Some((name, array::from_fn(|i| ours[i] / theirs[i])))
            })
            .collect()
    }

    /// Returns the names of the metrics that were measured.
    fn columns(&self) -> &'static [&'static str] {
        let first = self.rounds.values().flatten().next();
        &METRICS[..first.map_or(0, |it| it.iter().take_while(|value| !value.is_nan()).count())]
    }

    fn medians_table(&self) -> Table {
        let mut table = output::table(2, [&["workload", "system"], self.columns()].concat());
        table.load_style(ASCII_MARKDOWN);
        for workload in &self.workloads {
            for system in SYSTEMS {
                if let Some(medians) = self.medians(workload.name, system) {
                    let labels = [workload.name.to_owned(), system.to_string()];
                    let cells = medians.map(format_value).into_iter().take(self.columns().len());
                    table.add_row(labels.into_iter().chain(cells));
                }
            }
        }
        for system in SYSTEMS {
            if let [Some(one), Some(many)] =
                ["resume-1", "resume-200"].map(|name| self.medians(name, system))
            {
                let ratio = format!("{:.1} ×", many[SERVER_CPU] / one[SERVER_CPU]);
                table.add_row(["resume-200 ÷ resume-1", &system.to_string(), "", "", "", &ratio]);
            }
        }
        table
    }

    /// Draws each workload's rate relative to etcd's as a bar, in SVG.
    pub fn chart(&self) -> Result<String, fmt::Error> {
        const TOP: usize = 82;
        const ROW_HEIGHT: usize = 22;
        const LEFT: f64 = 200.0;
        const BAR_WIDTH_MAX: f64 = 400.0;
        let mut ratios = self.ratios(System::Etcd);
        ratios.sort_by(|a, b| b.1[RATE].total_cmp(&a.1[RATE]));
        let [mean, _, highest] = summarize(&ratios).map(|(_, metrics)| metrics[RATE]);
        let scale = BAR_WIDTH_MAX / highest.max(1.0);
        let etcd = self.versions.get(&System::Etcd).map_or("etcd", String::as_str);
        let bottom = TOP + ROW_HEIGHT * ratios.len();
        let height = bottom + 32;
        let mut svg = format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="740" height="{height}" role="img"
     viewBox="0 0 740 {height}" font-family="Helvetica, Arial, sans-serif" font-size="13"
     fill="#1f2328">
<title>Throughput of Hearth relative to {etcd}</title>
<rect width="740" height="{height}" rx="6" fill="#fff"/>
<g font-weight="bold" font-size="16">
<text x="20" y="28">Throughput relative to {etcd}: geometric mean {mean:.1}×</text>
</g>
<g fill="#59636e">
<text x="20" y="48">Three nodes and the same gRPC client on one machine, over loopback.</text>
<text x="20" y="65">Closed loop, fsync before every acknowledgement. Medians.</text>
</g>
"##
        );
        for ((name, [ratio, ..]), y) in ratios.into_iter().zip((TOP..).step_by(ROW_HEIGHT)) {
            let rate = format_value(self.medians(name, System::Hearth).ok_or(fmt::Error)?[RATE]);
            let (width, line) = (ratio * scale, y + 13);
            let x = LEFT + width.max(scale) + 8.0;
            writeln!(
                svg,
                r##"<text x="{LEFT}" dx="-10" y="{line}" text-anchor="end">{name}</text>
<rect x="{LEFT}" y="{y}" width="{width:.0}" height="16" fill="#e8833a"/>
<text x="{x:.0}" y="{line}"><tspan font-weight="bold">{ratio:.1}×</tspan> ({rate}/s)</text>"##
            )?;
        }
        let x = LEFT + scale;
        writeln!(
            svg,
            r##"<path d="M{x:.0} {TOP}V{bottom}" stroke="#1f2328" stroke-dasharray="4 3"/>
<text x="{x:.0}" y="{bottom}" dy="17" text-anchor="middle" font-weight="bold">etcd = 1×</text>
</svg>"##
        )?;
        Ok(svg)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (system, version) in &self.versions {
            writeln!(out, "{system}: {version}")?;
        }
        writeln!(out, "\n{}", self.medians_table())?;
        for other in [System::Baseline, System::Etcd] {
            let ratios = self.ratios(other);
            if ratios.is_empty() {
                continue;
            }
            let title = format!("hearth ÷ {other}");
            let mut table = output::table(1, [&[title.as_str()], self.columns()].concat());
            table.load_style(ASCII_MARKDOWN);
            for &(name, metrics) in ratios.iter().chain(&summarize(&ratios)) {
                let cells = metrics[..self.columns().len()].iter().map(|ratio| {
                    if ratio.is_finite() { format!("{ratio:.2}") } else { String::new() }
                });
                table.add_row(std::iter::once(name.to_owned()).chain(cells));
            }
            writeln!(out, "\n{table}")?;
        }
        Ok(())
    }
}

/// Formats the results of one round.
pub fn describe(metrics: Metrics) -> String {
    let values = metrics.into_iter().zip(METRICS).filter(|(value, _)| !value.is_nan());
    Vec::from_iter(values.map(|(value, name)| format!("{} {name}", format_value(value)))).join("  ")
}

fn summarize(ratios: &[(&str, Metrics)]) -> [(&'static str, Metrics); 3] {
    let column = |i: usize| ratios.iter().map(move |(_, metrics)| metrics[i]);
    let root = 1.0 / ratios.len() as f64;
    [
        ("geometric mean", array::from_fn(|i| column(i).product::<f64>().powf(root))),
        ("lowest", array::from_fn(|i| column(i).fold(f64::NAN, f64::min))),
        ("highest", array::from_fn(|i| column(i).fold(f64::NAN, f64::max))),
    ]
}
