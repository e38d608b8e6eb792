//! The result of a check: a pass, an inconclusive run, or violations with the operations that
//! demonstrate them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use hdrhistogram::Histogram;
use hearthdb_workload::check::record::History;
use hearthdb_workload::check::{Key, Operation, Response, Violation, search, timeline};
use hearthdb_workload::load::recorder::new_histogram;
use serde_json::json;

use super::faults::{Fault, FaultKind};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Maximum number of violations to print. A single bug often causes thousands.
const PRINTED_VIOLATIONS_MAX: usize = 5;
/// A fault counts as effective if a concurrent operation fails or takes at least this long.
const FAULT_LATENCY_THRESHOLD: Duration = Duration::from_millis(80);
/// Operation categories, each with the minimum number of responses for a conclusive check. A local
/// program may be arbitrarily slow, so one response is enough.
const CATEGORIES: [(&str, u64); 7] = [
    ("keys", 100),
    ("times to live", 100),
    ("transactions", 100),
    ("ages", 100),
    ("keys (etcd API)", 100),
    ("sums", 100),
    ("local programs", 1),
];

/// The history and faults recorded during a check.
pub(super) struct CheckRun {
    pub(super) history: History,
    /// The injected faults, or `None` if fault injection was disabled.
    pub(super) faults: Option<Vec<Fault>>,
}

/// The evaluation of a check run.
pub(super) struct Verdict {
    run: CheckRun,
    seed: u64,
    categories: Vec<CategoryStats>,
    /// Number of single-key histories that the search-based checker found linearizable, and number
    /// that were too large for it.
    search_counts: (usize, usize),
    violations: Vec<Violation>,
    /// Reasons why the check is inconclusive even without violations.
    inconclusive_reasons: Vec<String>,
    /// Time spent checking the history.
    elapsed: Duration,
}

/// Response statistics for one operation category.
struct CategoryStats {
    name: &'static str,
    responses_min: u64,
    completed: u64,
    rejected: u64,
    unknown: u64,
    /// Latency of completed operations, in nanoseconds.
    latency: Histogram<u64>,
}

impl Verdict {
    pub(super) fn new(run: CheckRun, seed: u64) -> Self {
        let started = std::time::Instant::now();
        let mut violations = run.history.violations();
        let search_counts = check_key_histories(&run.history.operations, &mut violations);
        let categories = category_stats(&run.history.operations);
        let inconclusive_reasons = find_inconclusive_reasons(&categories, &run);
        Self {
            run,
            seed,
            categories,
            search_counts,
            violations,
            inconclusive_reasons,
            elapsed: started.elapsed(),
        }
    }

    pub(super) fn write(&self, output: &mut Output<'_>) -> Result<(), Failure> {
        if output.format == Format::Json {
            output.json(&self.to_json())?;
            return output.flush();
        }
        let ms = |latency: &Histogram<u64>, quantile| {
            format!("{:.1}", latency.value_at_quantile(quantile) as f64 / 1e6)
        };
        let row = |category: &CategoryStats| {
            [
                category.name.to_owned(),
                category.completed.to_string(),
                category.rejected.to_string(),
                category.unknown.to_string(),
                ms(&category.latency, 0.5),
                ms(&category.latency, 0.99),
                ms(&category.latency, 1.0),
            ]
        };
        let header = ["CATEGORY", "COMPLETED", "REJECTED", "UNKNOWN", "P50 MS", "P99 MS", "MAX MS"];
        output.table(header, self.categories.iter().map(row).collect())?;
        if self.run.faults.is_some() {
            output.line("")?;
            let row = |kind: FaultKind| {
                let (injected, effective) = self.run.fault_counts(kind);
                [kind.name().to_owned(), injected.to_string(), effective.to_string()]
            };
            output.table(
                ["FAULT", "INJECTED", "EFFECTIVE"],
                FaultKind::ALL.into_iter().map(row).collect(),
            )?;
        }
        output.line(&format!("\n{}", self.summary()))?;
        for violation in self.violations.iter().take(PRINTED_VIOLATIONS_MAX) {
            output.line(&format!("\n{}", violation.description))?;
            for line in timeline::render_text(&self.operations_of(violation)).lines() {
                output.line(&format!("  {line}"))?;
            }
        }
        output.flush()
    }

    /// Renders the verdict as a self-contained HTML page.
    pub(super) fn to_html(&self) -> String {
        const STYLE: &str = "body{font:16px sans-serif;margin:2em;color:#222;background:#fff}\
            table{border-collapse:collapse}td{padding:.2em .6em;border-bottom:1px solid #ccc}\
            td.time{width:30em}i{display:block;height:1em;background:#36c}";
        let mut page = format!(
            "<!doctype html><html lang=en><meta charset=utf-8><title>hearth \
             check</title><style>{STYLE}</style><h1>hearth check</h1><p>{}<table>",
            escape_html(&self.summary())
        );
        // Writing to a `String` cannot fail.
        for CategoryStats { name, completed, rejected, unknown, .. } in &self.categories {
            let _ = write!(
                page,
                "<tr><td>{name}<td>{completed} completed<td>{rejected} rejected<td>{unknown} \
                 unknown"
            );
        }
        page.push_str("</table>");
        for violation in self.violations.iter().take(PRINTED_VIOLATIONS_MAX) {
            let timeline_html = timeline::render_html(&self.operations_of(violation));
            let _ = write!(page, "<h2>{}</h2>{timeline_html}", escape_html(&violation.description));
        }
        page + "</html>"
    }

    /// Returns `Ok` only if the check was conclusive and found no violations.
    pub(super) fn ensure_success(&self) -> Result<(), Failure> {
        match (self.violations.len(), self.inconclusive_reasons.is_empty()) {
            (0, true) => Ok(()),
            (0, false) => Err(Failure::Failed(format!(
                "the check is inconclusive: {}",
                self.inconclusive_reasons.join("; ")
            ))),
            (count, _) => {
                Err(Failure::Failed(format!("the check found {count} consistency violations")))
            }
        }
    }

    fn responses(&self) -> u64 {
        self.categories.iter().map(|stats| stats.completed).sum()
    }

    fn summary(&self) -> String {
        let responses = self.responses();
        let changes = self.run.history.changes().len();
        let (linearizable, undecided) = self.search_counts;
        let nodes = self.run.history.streams.len();
        let verdict = match (self.violations.is_empty(), self.inconclusive_reasons.is_empty()) {
            (true, true) => format!(
                "Linearizable: all {responses} responses are consistent with the {changes} \
                 changes reported by {nodes} nodes. Each write was applied once, no key expired \
                 early, and no event was missing. {} have identical age lists.",
                self.run.history.lists.keys().map(String::as_str).collect::<Vec<_>>().join(", ")
            ),
            (true, false) => {
                format!("Inconclusive: no violations were found in {responses} responses.")
            }
            (false, _) => {
                format!(
                    "FAILED: found {} consistency violations in {responses} responses.",
                    self.violations.len()
                )
            }
        };
        let undecided = if undecided > 0 {
            format!(" ({undecided} were too large to search)")
        } else {
            String::new()
        };
        format!(
            "{verdict}\n\
             The histories of {linearizable} keys were also verified without using \
             revisions{undecided}. Checked in {:.1} s; seed {}.",
            self.elapsed.as_secs_f64(),
            self.seed
        )
    }

    fn to_json(&self) -> serde_json::Value {
        let violation = |violation: &Violation| {
            let operations = self.operations_of(violation);
            let lines = operations
                .iter()
                .map(|operation| format!("client {}: {operation}", operation.client));
            json!({"what": violation.description, "operations": lines.collect::<Vec<_>>()})
        };
        let category = |stats: &CategoryStats| {
            json!({
                "about": stats.name,
                "answered": stats.completed,
                "refused": stats.rejected,
                "unknown": stats.unknown,
            })
        };
        let fault = |kind: FaultKind| {
            let (injected, effective) = self.run.fault_counts(kind);
            json!({"fault": kind.name(), "times": injected, "noticed": effective})
        };
        let faults = FaultKind::ALL.into_iter().filter(|_| self.run.faults.is_some());
        let violations = self.violations.iter().take(PRINTED_VIOLATIONS_MAX);
        json!({
            "linearizable": self.violations.is_empty() && self.inconclusive_reasons.is_empty(),
            "answers": self.responses(),
            "subjects": self.categories.iter().map(category).collect::<Vec<_>>(),
            "faults": faults.map(fault).collect::<Vec<_>>(),
            "violations_total": self.violations.len(),
            "violations": violations.map(violation).collect::<Vec<_>>(),
            "doubts": self.inconclusive_reasons,
            "seed": self.seed,
        })
    }

    fn operations_of(&self, violation: &Violation) -> Vec<&Operation> {
        violation.operations.iter().map(|i| &self.run.history.operations[*i]).collect()
    }
}

impl CheckRun {
    /// Returns how many faults of this kind were injected and how many of them took effect.
    fn fault_counts(&self, kind: FaultKind) -> (usize, usize) {
        let matching = || self.faults.iter().flatten().filter(|fault| fault.kind == kind);
        let is_effective = |fault: &&Fault| {
            self.history.operations.iter().any(|operation| {
                let is_concurrent = operation.end >= fault.begin
                    && operation.begin <= fault.end + FAULT_LATENCY_THRESHOLD;
                let has_failed =
                    matches!(operation.response, Response::Rejected | Response::Unknown);
                is_concurrent
                    && (has_failed || operation.end - operation.begin >= FAULT_LATENCY_THRESHOLD)
            })
        };
        (matching().count(), matching().filter(is_effective).count())
    }
}

fn category_stats(operations: &[Operation]) -> Vec<CategoryStats> {
    let mut categories = CATEGORIES.map(|(name, responses_min)| CategoryStats {
        name,
        responses_min,
        completed: 0,
        rejected: 0,
        unknown: 0,
        latency: new_histogram(),
    });
    for operation in operations {
        let Some(category) =
            categories.iter_mut().find(|category| category.name == operation.category())
        else {
            continue;
        };
        match operation.response {
            Response::Rejected => category.rejected += 1,
            Response::Unknown => category.unknown += 1,
            _ => {
                category.completed += 1;
                let elapsed = (operation.end - operation.begin).as_nanos();
                category.latency.saturating_record(u64::try_from(elapsed).unwrap_or(u64::MAX));
            }
        }
    }
    let was_used = |name| operations.iter().any(|operation| operation.category() == name);
    let applies = |category: &CategoryStats| match category.name {
        "keys (etcd API)" => was_used(category.name),
        "sums" | "local programs" => was_used("sums") || was_used("local programs"),
        _ => true,
    };
    categories.into_iter().filter(applies).collect()
}

/// Returns the reasons, if any, why the run is inconclusive.
fn find_inconclusive_reasons(categories: &[CategoryStats], run: &CheckRun) -> Vec<String> {
    let too_few = categories.iter().filter(|category| category.completed < category.responses_min);
    let mut reasons: Vec<String> = too_few
        .map(|category| format!("only {} responses for {}", category.completed, category.name))
        .collect();
    if !run.history.changes().iter().any(|change| change.is_expiry) {
        reasons.push("no key expired".to_owned());
    }
    for kind in FaultKind::ALL.into_iter().filter(|_| run.faults.is_some()) {
        if run.fault_counts(kind).1 == 0 {
            reasons.push(format!("the fault \"{}\" never took effect", kind.name()));
        }
    }
    if !reasons.is_empty() {
        reasons.push("increase --duration".to_owned());
    }
    if let Err(error) = &run.history.historical_reads {
        reasons.push(format!("a read at a past revision failed: {error}"));
    }
    // A node that was killed deliberately may not have restarted yet.
    if run.faults.is_none() {
        for member in &run.history.missing_members {
            reasons.push(format!(
                "{member} did not respond at the end: check that it is running and listed in \
                 --endpoints"
            ));
        }
    }
    reasons
}

/// Runs the search-based checker on the history of each register. Returns the numbers of
/// linearizable and undecided histories.
fn check_key_histories(
    operations: &[Operation],
    violations: &mut Vec<Violation>,
) -> (usize, usize) {
    let mut by_key = BTreeMap::<Key, Vec<usize>>::new();
    for (i, operation) in operations.iter().enumerate() {
        if let Some(key @ Key::Register(_)) = operation.request.key() {
            by_key.entry(key).or_default().push(i);
        }
    }
    let (mut linearizable, mut undecided) = (0, 0);
    for (key, indices) in by_key {
        match search::check(indices.iter().map(|i| &operations[*i])) {
            search::Outcome::Linearizable => linearizable += 1,
            search::Outcome::Undecided => undecided += 1,
            search::Outcome::NotLinearizable => {
                let minimal = search::minimize(operations, indices);
                violations.push(Violation {
                    description: format!("the history of {key} is not linearizable"),
                    operations: minimal,
                });
            }
        }
    }
    (linearizable, undecided)
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
