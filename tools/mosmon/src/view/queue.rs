//! The panes of the batch queue: what is reserved on each node, the GPUs, and the jobs.

use super::processes::aligned;
use super::{Palette, pane};
use crate::monitor::{Monitor, Pane};
use crate::queue::{JOB_HEADINGS, NODE_HEADINGS};
use api::ErrorKind;
use command_line::output::clean;
use queue_api::gpus::GpuEntry;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Span;
use ratatui::widgets::{Paragraph, Row, Table, Wrap};

/// The most width of a column but the last.
const WIDEST: usize = 20;

/// Draws the panes, or the reason why there is nothing to show.
pub fn draw(monitor: &Monitor, palette: Palette, frame: &mut Frame<'_>, area: Rect) {
    let Some(Ok(view)) = &monitor.queue else {
        let text = match &monitor.queue {
            Some(Err(error)) if error.kind == ErrorKind::Usage => {
                Span::styled("the queue has not been used; begin with: mosq submit COMMAND", palette.faint())
            }
            Some(Err(error)) => {
                let text = format!("the queue does not answer: {}; trying again", clean(&error.why));
                Span::styled(text, palette.bad())
            }
            _ => Span::styled("asking the queue …", palette.faint()),
        };
        let block = pane(monitor, palette, Pane::Jobs, " queue ".into());
        return frame
            .render_widget(Paragraph::new(text).centered().wrap(Wrap { trim: true }).block(block), area);
    };
    let (nodes, jobs) = (view.nodes(), view.jobs(&monitor.filter));
    let height = (nodes.len() + 3).min(usize::from(area.height / 3).max(4)) as u16;
    // The GPUs scroll with their nodes.
    let gpus = view.gpus(monitor.scrolled[2].min(nodes.len().saturating_sub(1)));
    let of_gpus =
        if gpus.is_empty() { 0 } else { (gpus.len() + 3).min(usize::from(area.height * 2 / 5)) as u16 };
    let heights = [Constraint::Length(height), Constraint::Length(of_gpus), Constraint::Min(0)];
    let [top, middle, bottom] = Layout::vertical(heights).areas(area);
    let block = pane(monitor, palette, Pane::Reserved, " GPUs ".into());
    frame.render_widget(table(&GpuEntry::HEADINGS, &gpus, 0, palette).block(block), middle);
    let block = pane(monitor, palette, Pane::Reserved, " reserved ".into());
    frame.render_widget(table(&NODE_HEADINGS, &nodes, monitor.scrolled[2], palette).block(block), top);
    let block = pane(monitor, palette, Pane::Jobs, format!(" queue · {} ", view.sums()));
    frame.render_widget(table(&JOB_HEADINGS, &jobs, monitor.scrolled[3], palette).block(block), bottom);
}

/// A table from this row on, whose columns are as wide as their texts.
fn table(headings: &[&str], rows: &[Vec<String>], from: usize, palette: Palette) -> Table<'static> {
    let width = |at: usize| {
        let widest = rows.iter().map(|row| Span::raw(&row[at]).width()).max().unwrap_or(0);
        Constraint::Length(widest.clamp(headings[at].trim().len(), WIDEST) as u16)
    };
    let widths = (0..headings.len() - 1).map(width).chain([Constraint::Fill(1)]);
    let row = |cells: Vec<String>| {
        Row::new(
            cells.into_iter().zip(headings).map(|(text, heading)| aligned(text, heading.starts_with(' '))),
        )
    };
    let shown = rows.iter().skip(from.min(rows.len().saturating_sub(1)));
    let heads = row(headings.iter().map(|heading| heading.trim().to_string()).collect());
    Table::new(shown.map(|cells| row(cells.iter().map(|text| clean(text)).collect())), widths)
        .header(heads.style(palette.faint()))
        .column_spacing(1)
}
