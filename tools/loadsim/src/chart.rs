//! Draws the load of the nodes over time as SVG.

use anyhow::{Result, anyhow};
use plotters::prelude::*;
use std::path::Path;

/// Limit of nodes with a line of their own. With more nodes, the chart shows the least, the mean and the largest load.
const MAX_LINES: usize = 12;

/// Draws the loads of [`crate::scenario::Outcome::watched`].
pub fn draw(path: &Path, watched: &[(u64, Vec<f32>)], names: &[String]) -> Result<()> {
    let failed = |error: &dyn std::fmt::Display| anyhow!("{} cannot be drawn: {error}", path.display());
    let lines: Vec<(String, Vec<(f64, f64)>)> = if names.len() <= MAX_LINES {
        let line = |node: usize| {
            watched.iter().map(move |(ms, loads)| (*ms as f64 / 1000.0, f64::from(loads[node])))
        };
        names.iter().enumerate().map(|(node, name)| (name.clone(), line(node).collect())).collect()
    } else {
        type Of = fn(&[f32]) -> f32;
        let mean: Of = |loads| loads.iter().sum::<f32>() / loads.len() as f32;
        let least: Of = |loads| loads.iter().copied().fold(f32::INFINITY, f32::min);
        let largest: Of = |loads| loads.iter().copied().fold(0.0, f32::max);
        let line =
            |of: Of| watched.iter().map(|(ms, loads)| (*ms as f64 / 1000.0, f64::from(of(loads)))).collect();
        [("least", least), ("mean", mean), ("largest", largest)]
            .map(|(name, of)| (name.into(), line(of)))
            .into()
    };
    let end = watched.last().map_or(1.0, |(ms, _)| *ms as f64 / 1000.0).max(1.0);
    let points = lines.iter().flat_map(|(_, line)| line);
    let top = points.map(|(_, load)| *load).fold(1.0, f64::max) * 1.05;
    let root = SVGBackend::new(path, (960, 480)).into_drawing_area();
    root.fill(&WHITE).map_err(|error| failed(&error))?;
    let mut chart = ChartBuilder::on(&root)
        .caption("Runnable threads per CPU", ("sans-serif", 20))
        .margin(12)
        .x_label_area_size(36)
        .y_label_area_size(44)
        .build_cartesian_2d(0.0..end, 0.0..top)
        .map_err(|error| failed(&error))?;
    chart.configure_mesh().x_desc("seconds").draw().map_err(|error| failed(&error))?;
    for (index, (name, line)) in lines.into_iter().enumerate() {
        let colour = Palette99::pick(index).to_rgba();
        let series = LineSeries::new(line, colour.stroke_width(2));
        let drawn = chart.draw_series(series).map_err(|error| failed(&error))?;
        drawn
            .label(name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], colour.stroke_width(2)));
    }
    let mut labels = chart.configure_series_labels();
    labels.background_style(WHITE.mix(0.8)).border_style(BLACK).draw().map_err(|error| failed(&error))?;
    root.present().map_err(|error| failed(&error))
}
