//! Log-log plots of cost against key count.

use std::error::Error;

use plotters::coord::Shift;
use plotters::prelude::*;

use super::{Dimension, Series};

/// Size of one chart, in pixels.
const SIZE: (u32, u32) = (900, 420);
/// Width of the legend to the right of a chart, in pixels.
const LEGEND_WIDTH: u32 = 190;
const COLOURS: [RGBColor; 7] = [
    RGBColor(31, 119, 180),
    RGBColor(255, 127, 14),
    RGBColor(44, 160, 44),
    RGBColor(214, 39, 40),
    RGBColor(148, 103, 189),
    RGBColor(140, 86, 75),
    RGBColor(23, 190, 207),
];

/// Renders the key-count series as vertically stacked charts. The image is empty if there are none.
pub fn render_svg(results: &[Series]) -> anyhow::Result<String> {
    let is_key_series =
        |series: &&Series| matches!(series.dimension, Dimension::Keys | Dimension::Replicated);
    let series: Vec<&Series> = results.iter().filter(is_key_series).collect();
    draw(&series).map_err(|error| anyhow::anyhow!("{error}"))
}

fn draw(series: &[&Series]) -> Result<String, Box<dyn Error>> {
    let mut svg = String::new();
    let height = SIZE.1 * u32::try_from(series.len().max(1))?;
    let root = SVGBackend::with_string(&mut svg, (SIZE.0, height)).into_drawing_area();
    root.fill(&WHITE)?;
    for (series, area) in series.iter().zip(root.split_evenly((series.len().max(1), 1))) {
        draw_chart(series, &area)?;
    }
    root.present()?;
    drop(root);
    Ok(svg)
}

fn draw_chart(
    series: &Series,
    area: &DrawingArea<SVGBackend<'_>, Shift>,
) -> Result<(), Box<dyn Error>> {
    let in_micros = |name: &str| name.contains("µs");
    let all = series.steps.iter().flat_map(|(_, costs)| costs).filter(|(name, _)| in_micros(name));
    let (min, max) =
        all.fold((f64::MAX, 0.0_f64), |(min, max), (_, cost)| (min.min(*cost), max.max(*cost)));
    let (Some((first, costs)), Some((last, _))) = (series.steps.first(), series.steps.last())
    else {
        return Ok(());
    };
    let keys = f64::from(*first)..f64::from(*last) * 1.01;
    let mut chart = ChartBuilder::on(area)
        .caption(format!("Microseconds, by {}", series.dimension.heading()), ("sans-serif", 18))
        .margin(10)
        .margin_right(LEGEND_WIDTH)
        .x_label_area_size(30)
        .y_label_area_size(60)
        .build_cartesian_2d(keys.log_scale(), (min / 2.0..max * 2.0).log_scale())?;
    let number = |number: &f64| number.to_string();
    chart
        .configure_mesh()
        .light_line_style(TRANSPARENT)
        .x_label_formatter(&number)
        .y_label_formatter(&number)
        .draw()?;
    let names = costs.iter().enumerate().filter(|(_, (name, _))| in_micros(name));
    let legend_x = i32::try_from(SIZE.0 - LEGEND_WIDTH)? + 20;
    for (((index, (name, _)), colour), legend_y) in names.zip(COLOURS).zip((60..).step_by(22)) {
        let points = series.steps.iter().map(|(step, costs)| (f64::from(*step), costs[index].1));
        chart.draw_series(LineSeries::new(points, colour.stroke_width(2)))?;
        let sample = [(legend_x, legend_y + 6), (legend_x + 20, legend_y + 6)];
        area.draw(&PathElement::new(sample, colour.stroke_width(2)))?;
        area.draw(&Text::new(*name, (legend_x + 28, legend_y), ("sans-serif", 14)))?;
    }
    Ok(())
}
