//! The pane of nodes as a graph over time: a line for each node, of the quantity that the bars would show.

use super::Palette;
use crate::measures::{Bars, in_words};
use crate::monitor::Monitor;
use api::NodeInfo;
use command_line::output::clean;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Color;
use ratatui::symbols::Marker;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Axis, Chart, Dataset, GraphType, Paragraph};

/// More lines than colours could not be told apart. The arrow keys scroll to further nodes.
const COLOURS: [Color; 6] =
    [Color::Cyan, Color::Green, Color::Yellow, Color::Magenta, Color::Blue, Color::Red];

/// Draws the graph of the first of these nodes.
pub fn draw(monitor: &Monitor, palette: Palette, frame: &mut Frame<'_>, area: Rect, nodes: &[&NodeInfo]) {
    let [legend, chart] = Layout::vertical([Constraint::Length(1), Constraint::Min(0)]).areas(area);
    let shown = || nodes.iter().zip(COLOURS);
    let lines: Vec<Vec<(f64, f64)>> =
        shown().map(|(node, _)| monitor.past.line(&node.name, monitor.bars)).collect();
    let (seconds, most) =
        lines.iter().flatten().fold((0.0_f64, 0.0_f64), |(s, m), (x, y)| (s.max(-x), m.max(*y)));
    let minutes = (seconds / 60.0).ceil().max(1.0);
    let (top, label) = match monitor.bars {
        Bars::Load | Bars::Speed => (most.ceil().max(1.0), most.ceil().max(1.0).to_string()),
        Bars::Memory | Bars::Utilisation => (1.0, "100%".into()),
    };
    let sets = lines.iter().zip(COLOURS).map(|(points, colour)| {
        Dataset::default()
            .data(points)
            .marker(Marker::Braille)
            .graph_type(GraphType::Line)
            .style(palette.colour(colour))
    });
    let time =
        Axis::default().bounds([-60.0 * minutes, 0.0]).labels([format!("-{minutes} min"), "now".into()]);
    let value = Axis::default().bounds([0.0, top]).labels(["0".into(), label]);
    let axes =
        Chart::new(sets.collect()).x_axis(time.style(palette.faint())).y_axis(value.style(palette.faint()));
    frame.render_widget(axes, chart);
    let name = |(node, colour): (&&NodeInfo, Color)| {
        let text = format!(" ● {} {} ", clean(&node.name), in_words(monitor.bars, node));
        Span::styled(text, palette.colour(colour))
    };
    let mut names: Vec<Span<'_>> = shown().map(name).collect();
    if nodes.len() > COLOURS.len() {
        names.push(Span::styled(format!(" {} more: Tab, ↓", nodes.len() - COLOURS.len()), palette.faint()));
    }
    frame.render_widget(Paragraph::new(Line::from(names)), legend);
}
