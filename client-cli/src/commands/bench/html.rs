//! Renders a benchmark report as a self-contained HTML page with SVG charts.

use std::fmt::Write;
use std::ops::Range;
use std::path::Path;

use plotters::prelude::*;

use super::report::{IntervalStats, Report};
use crate::support::failure::Failure;
use crate::support::html::{escape_html, write_page};

const CHART_SIZE: (u32, u32) = (900, 300);
const STYLE: &str = "body{font:16px sans-serif;max-width:900px;margin:2em auto;padding:0 1em;\
    color:#222;background:#fff}table{border-collapse:collapse}td,th{padding:.3em .8em;\
    border-bottom:1px solid #ccc;text-align:right}td:first-child,th:first-child{text-align:left}\
    svg{max-width:100%;height:auto;margin-top:1em}";

/// A chart series: name, colour and points.
type Series<'a> = (&'a str, RGBColor, Vec<(f64, f64)>);

/// Writes the page.
pub(super) fn write(report: &Report, path: &Path) -> Result<(), Failure> {
    let page = render(report)
        .map_err(|error| Failure::Failed(format!("cannot draw the charts: {error}")))?;
    write_page(path, &page)
}

fn render(report: &Report) -> Result<String, Box<dyn std::error::Error>> {
    let time_series = |value: fn(&IntervalStats) -> Option<f64>| {
        let points = report.seconds.iter().filter_map(|second| Some((second.at_s, value(second)?)));
        points.collect::<Vec<_>>()
    };
    let seconds = |x: &f64| format!("{} s", (x * 10.0).round() / 10.0);
    let rate = plot(
        "Responses per second",
        0.0..report.elapsed_s,
        (11, &seconds),
        &[("responses", BLUE, time_series(|second| Some(second.per_second)))],
    )?;
    let latency = plot(
        "Latency in ms",
        0.0..report.elapsed_s,
        (11, &seconds),
        &[
            ("max", RGBColor(200, 200, 200), time_series(|second| second.max_ms)),
            ("p99", RED, time_series(|second| second.p99_ms)),
            ("p50", BLUE, time_series(|second| second.p50_ms)),
        ],
    )?;
    // Logarithmic axis: each additional nine (90 %, 99 %, 99.9 %) takes the same width.
    let nines = |quantile: f64| -(1.0 - quantile).log10();
    let points: Vec<_> =
        report.spread.iter().map(|point| (nines(point.quantile), point.ms)).collect();
    let last = points.last().map_or(1.0, |(x, _)| x.max(1.0));
    let percent = |x: &f64| format!("{} %", ((1.0 - 10_f64.powf(-x)) * 1e7).round() / 1e5);
    let distribution =
        plot("Latency in ms by percentile", 0.0..last, (5, &percent), &[("", BLUE, points)])?;

    let mut page = String::new();
    let title =
        format!("hearth bench {}, {}", escape_html(report.workload), escape_html(&report.began));
    write!(
        page,
        "<!doctype html><html lang=en><meta \
         charset=utf-8><title>{title}</title><style>{STYLE}</style>"
    )?;
    write!(page, "<h1>{title}</h1><p>{}</p>", escape_html(&report.to_string()))?;
    write!(
        page,
        "<table><tr><th>request<th>responses<th>per second<th>mean \
         ms<th>p50<th>p90<th>p99<th>p99.9<th>max"
    )?;
    for request in &report.requests {
        write!(page, "<tr><td>{}", request.row().join("<td>"))?;
    }
    write!(page, "</table>")?;
    if !report.errors.is_empty() {
        write!(page, "<h2>Errors</h2><table>")?;
        for (reason, count) in &report.errors {
            write!(page, "<tr><td>{}<td>{count}", escape_html(reason))?;
        }
        write!(page, "</table>")?;
    }
    write!(page, "{rate}{latency}{distribution}</html>")?;
    Ok(page)
}

/// Draws a line chart whose y-axis runs from zero to the highest point.
fn plot(
    title: &str,
    x: Range<f64>,
    (x_labels, x_label): (usize, &dyn Fn(&f64) -> String),
    lines: &[Series<'_>],
) -> Result<String, Box<dyn std::error::Error>> {
    let mut svg = String::new();
    let highest =
        lines.iter().flat_map(|(_, _, points)| points).fold(0.0_f64, |max, (_, y)| max.max(*y));
    let root = SVGBackend::with_string(&mut svg, CHART_SIZE).into_drawing_area();
    let mut chart = ChartBuilder::on(&root)
        .caption(title, ("sans-serif", 18))
        .margin(10)
        .x_label_area_size(30)
        .y_label_area_size(70)
        .build_cartesian_2d(x, 0.0..(highest * 1.05).max(f64::MIN_POSITIVE))?;
    chart
        .configure_mesh()
        .x_labels(x_labels)
        .x_label_formatter(x_label)
        .light_line_style(TRANSPARENT)
        .draw()?;
    for (name, colour, points) in lines {
        let series = chart.draw_series(LineSeries::new(points.iter().copied(), colour))?;
        if lines.len() > 1 {
            let colour = *colour;
            series
                .label(*name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 15, y)], colour));
        }
    }
    if lines.len() > 1 {
        chart.configure_series_labels().background_style(WHITE).border_style(BLACK).draw()?;
    }
    root.present()?;
    drop(chart);
    drop(root);
    Ok(svg)
}
