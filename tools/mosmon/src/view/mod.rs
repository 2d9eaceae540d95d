//! Draws the monitor at any size: panes shrink, and columns that do not fit are left out.

use super::monitor::{Monitor, Pane, Popup, Prompt};
use command_line::output::clean;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, BorderType, Cell, Clear, Paragraph};

mod graph;
mod migrations;
mod nodes;
mod processes;
mod queue;

/// The list of keys that `?` shows.
const KEYS: [(&str, &str); 26] = [
    ("l s m u", "bars show load, speed, memory, utilisation"),
    ("v w", "bars stand, lie"),
    ("g", "a graph of the last ten minutes instead"),
    ("d", "nodes that are down too"),
    ("t", "totals"),
    ("Tab", "next pane"),
    ("↑ ↓ PgUp PgDn", "choose, scroll"),
    ("", ""),
    ("M", "move the chosen process; Enter alone: to the best node"),
    ("H", "move it home"),
    ("P", "pin it where it is, or unpin it"),
    ("K J", "send a signal to it, or to its whole job"),
    ("e", "explain what moving it would take"),
    ("y", "why the balancer left or moved it"),
    ("", ""),
    ("c", "the jobs of the whole cluster, or of this node"),
    ("b", "the batch queue, or the processes"),
    ("n", "services, routes and traffic, or the processes"),
    ("< > r", "sort by another column; reverse"),
    ("T", "tree"),
    ("/", "filter: what contains this (job, command, user, node)"),
    ("Esc", "no filter"),
    ("", ""),
    ("?", "this"),
    ("Ctrl-Z", "stop, as a shell's job"),
    ("q Ctrl-C", "quit"),
];

/// The colours of the monitor, or none.
#[derive(Debug, Clone, Copy)]
pub struct Palette {
    coloured: bool,
}

impl Palette {
    /// A palette with colours, unless NO_COLOR says otherwise (no-color.org: set and not empty).
    pub fn of_environment() -> Palette {
        Palette { coloured: std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()) }
    }

    fn colour(self, colour: Color) -> Style {
        if self.coloured { Style::new().fg(colour) } else { Style::new() }
    }

    fn good(self) -> Style {
        self.colour(Color::Green)
    }

    fn busy(self) -> Style {
        self.colour(Color::Yellow)
    }

    fn bad(self) -> Style {
        self.colour(Color::Red).add_modifier(Modifier::BOLD)
    }

    fn away(self) -> Style {
        self.colour(Color::Cyan)
    }

    fn faint(self) -> Style {
        Style::new().add_modifier(Modifier::DIM)
    }

    fn head(self) -> Style {
        Style::new().add_modifier(Modifier::BOLD)
    }

    /// The colour for the used part of something, 0 to 1.
    fn level(self, share: f64) -> Style {
        match share {
            _ if share >= 0.9 => self.colour(Color::Red),
            _ if share >= 0.6 => self.busy(),
            _ => self.good(),
        }
    }
}

/// Draws the whole screen.
pub fn draw(monitor: &Monitor, palette: &Palette, frame: &mut Frame<'_>) {
    let area = frame.area();
    let room = area.height.saturating_sub(2);
    let moving = (monitor.snapshot.migrations.len() as u16 + 2).clamp(3, (room / 4).max(3));
    let [head, top, middle, bottom, foot] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(nodes::height(monitor, room)),
        Constraint::Min(3),
        Constraint::Length(moving),
        Constraint::Length(1),
    ])
    .areas(area);
    frame.render_widget(Paragraph::new(headline(monitor, *palette)), head);
    if monitor.shows_queue() {
        queue::draw(monitor, *palette, frame, top.union(bottom));
    } else if monitor.pane == Pane::Network {
        let wanted = monitor.filter.to_lowercase();
        let lines = monitor.network.lines().filter(|line| line.to_lowercase().contains(&wanted));
        let text = Paragraph::new(Vec::from_iter(lines.skip(monitor.scrolled[4]).map(Line::raw)));
        let block = pane(monitor, *palette, Pane::Network, " services, routes and traffic ".into());
        frame.render_widget(text.block(block), top.union(bottom));
    } else {
        nodes::draw(monitor, *palette, frame, top);
        processes::draw(monitor, *palette, frame, middle);
        migrations::draw(monitor, *palette, frame, bottom);
    }
    frame.render_widget(Paragraph::new(footline(monitor, *palette)), foot);
    if let Some(popup) = &monitor.popup {
        draw_popup(popup, *palette, frame);
    }
}

/// The first line: this node, and the state of the whole cluster.
fn headline(monitor: &Monitor, palette: Palette) -> Line<'static> {
    let snapshot = &monitor.snapshot;
    let mut spans = vec![Span::styled(format!(" {} ", clean(&snapshot.node)), palette.head())];
    if let Some(why) = &monitor.lost {
        let text = format!(" the daemon does not answer: {}; trying again", clean(why));
        spans.push(Span::styled(text, palette.bad()));
        return Line::from(spans);
    }
    let count = |state: &str| snapshot.nodes.iter().filter(|node| node.state == state).count();
    spans.push(Span::raw(format!(" {} up", plural(count("up"), "node", "nodes"))));
    for (state, style) in [("suspect", palette.busy()), ("down", palette.bad())] {
        if count(state) > 0 {
            spans.push(Span::styled(format!(", {} {state}", count(state)), style));
        }
    }
    let away = snapshot.processes.iter().filter(|process| process.home != process.node).count();
    spans.push(Span::raw(format!(" · {}, ", plural(snapshot.processes.len(), "process", "processes"))));
    spans.push(Span::styled(format!("{away} away"), palette.away()));
    let moving = monitor.in_flight().count();
    if moving > 0 {
        spans.push(Span::styled(format!(", {moving} moving"), palette.busy()));
    }
    if let Some(first) = monitor.unanswered.first() {
        let others = monitor.unanswered.len() - 1;
        let others = if others > 0 { format!(" and {others} more") } else { String::new() };
        let text = format!(" · without {}{others}: {}", first.node, first.why);
        spans.push(Span::styled(clean(&text), palette.bad()));
    }
    if !monitor.filter.is_empty() {
        spans.push(Span::styled(format!(" · only “{}”", clean(&monitor.filter)), palette.busy()));
    }
    Line::from(spans)
}

fn plural(n: usize, one: &str, many: &str) -> String {
    format!("{n} {}", if n == 1 { one } else { many })
}

/// The last line: the prompt, the last answer, or the most important keys.
fn footline(monitor: &Monitor, palette: Palette) -> Line<'static> {
    match &monitor.prompt {
        Some((Prompt::Filter, text)) => Line::from(format!(" /{}▏ Enter keeps, Esc clears", clean(text))),
        Some((Prompt::Signal(subject), text)) => {
            let ask = format!(" signal for {} [TERM]: {}▏", clean(&subject.what), clean(text));
            let names =
                Span::styled("  TERM KILL STOP CONT INT HUP USR1 … · Esc sends none", palette.faint());
            Line::from(vec![Span::styled(ask, palette.head()), names])
        }
        Some((Prompt::Move(subject), text)) => {
            let pid = &subject.what;
            let up = monitor.snapshot.nodes.iter().filter(|node| node.state == "up");
            let names: Vec<&str> = up.map(|node| node.name.as_str()).chain(["home", "best"]).collect();
            let ask = Span::styled(format!(" move {pid} to [best]: {}▏", clean(text)), palette.head());
            Line::from(vec![ask, Span::styled(format!("  {}", clean(&names.join(" "))), palette.faint())])
        }
        None if !monitor.message.is_empty() => {
            Line::from(Span::styled(format!(" {}", clean(&monitor.message)), palette.head()))
        }
        None => {
            let of_queue =
                [("q", "quit"), ("?", "keys"), ("Tab", "pane"), ("/", "filter"), ("b", "processes")];
            let keys = [
                ("q", "quit"),
                ("?", "keys"),
                ("Tab", "pane"),
                ("M", "move"),
                ("H", "home"),
                ("P", "pin"),
                ("K", "signal"),
                ("/", "filter"),
                ("c", "cluster"),
                ("b", "queue"),
                ("n", "network"),
                ("T", "tree"),
                ("<>", "sort"),
                ("g", "graph"),
                ("e", "explain"),
                ("lsmu", "bars"),
            ];
            let of_network = [("q", "quit"), ("?", "keys"), ("/", "filter"), ("n", "processes")];
            let keys = match monitor.pane {
                Pane::Reserved | Pane::Jobs => &of_queue[..],
                Pane::Network => &of_network,
                _ => &keys,
            };
            let spans = keys.iter().flat_map(|&(key, what)| {
                [Span::styled(format!(" {key} "), palette.head()), Span::styled(what, palette.faint())]
            });
            Line::from(spans.collect::<Vec<_>>())
        }
    }
}

fn right(text: impl Into<String>) -> Cell<'static> {
    Cell::from(Line::from(text.into()).right_aligned())
}

/// The frame of a pane. The pane on which the arrow keys act is highlighted.
fn pane(monitor: &Monitor, palette: Palette, pane: Pane, title: String) -> Block<'static> {
    let block = Block::bordered().border_type(BorderType::Rounded);
    if monitor.pane == pane {
        block.title(Span::styled(title, palette.head())).border_style(palette.away())
    } else {
        block.title(title).border_style(palette.faint())
    }
}

fn draw_popup(popup: &Popup, palette: Palette, frame: &mut Frame<'_>) {
    let (title, lines): (String, Vec<Line<'static>>) = match popup {
        Popup::Help => {
            let line = |(keys, what): (&str, &str)| {
                Line::from(vec![
                    Span::styled(format!("{keys:>14}  "), palette.head()),
                    Span::raw(what.to_string()),
                ])
            };
            (" keys ".into(), KEYS.into_iter().map(line).collect())
        }
        Popup::Text(title, lines) => {
            (format!(" {} ", clean(title)), lines.iter().map(|line| Line::from(clean(line))).collect())
        }
    };
    let area = frame.area();
    let widest = lines.iter().map(Line::width).max().unwrap_or(0).max(title.chars().count()) + 4;
    let width = (widest.min(usize::from(u16::MAX)) as u16).clamp(1, area.width.max(1));
    // Long lines are wrapped, so the box reserves the rows that they may take.
    let inside = usize::from(width.saturating_sub(4).max(1));
    let tall: usize = lines.iter().map(|line| line.width().div_ceil(inside).max(1)).sum();
    let height = ((tall + 2).min(usize::from(u16::MAX)) as u16).min(area.height);
    let place = Rect {
        x: area.x + (area.width.saturating_sub(width)) / 2,
        y: area.y + (area.height.saturating_sub(height)) / 2,
        width: width.min(area.width),
        height,
    };
    let block = Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(palette.away())
        .title(Span::styled(title, palette.head()))
        .title_bottom(Span::styled(" any key closes ", palette.faint()))
        .padding(ratatui::widgets::Padding::horizontal(1));
    frame.render_widget(Clear, place);
    let text = Paragraph::new(lines).wrap(ratatui::widgets::Wrap { trim: false });
    frame.render_widget(text.block(block), place);
}

#[cfg(test)]
mod tests;
