//! The monitor's state, and what its keys do. This module has no terminal, no daemon and no clock.

use crate::measures::{Bars, Past};
use crate::order::{Listed, Order};
use crate::queue;
use api::cluster::{Cluster, Unanswered};
use api::{MigrateRequest, MigrationInfo, NodeInfo, ProcessInfo, Request, Response, Snapshot};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// Longest text that can be typed into a prompt.
const MAX_TYPED: usize = 128;

/// A pane of the screen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Pane {
    /// The nodes.
    Nodes,
    /// The processes.
    #[default]
    Processes,
    /// The migrations.
    Migrations,
    /// What the batch queue has reserved on each node.
    Reserved,
    /// The jobs of the batch queue.
    Jobs,
    /// Services, routes and traffic.
    Network,
}

/// The purpose of a prompt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prompt {
    /// A filter, which is applied at every key.
    Filter,
    /// The target for this process.
    Move(Subject),
    /// The signal for this process or job.
    Signal(Subject),
}

/// A process or job that a request is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The PID at home, or `job:NAME`.
    pub what: String,
    /// The home, if it is another node.
    home: Option<String>,
}

impl Subject {
    /// Has the home answer a request.
    fn ask(&self, request: Request, doing: String) -> Effect {
        match &self.home {
            Some(home) => Effect::Ask(request.at(home), doing),
            None => Effect::Ask(request, doing),
        }
    }

    fn move_to(&self, node: &str) -> Effect {
        let request = MigrateRequest {
            what: self.what.clone(),
            to: node.to_string(),
            dry_run: false,
            manner: Default::default(),
            // The progress of this home's moves is visible among the migrations.
            no_wait: self.home.is_none(),
            timeout_ms: None,
            progress: false,
        };
        self.ask(Request::Migrate(request), format!("moving {} to {node}", self.what))
    }
}

/// A box that lies over the panes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Popup {
    /// The list of keys.
    Help,
    /// Lines under a title.
    Text(String, Vec<String>),
}

/// The effect of a key outside the monitor.
#[derive(Debug, Clone)]
pub enum Effect {
    /// The monitor only has to be drawn again.
    Draw,
    /// The program ends.
    Quit,
    /// The program stops, as by a shell's Ctrl-Z.
    Suspend,
    /// From now on, snapshots are to be of the whole cluster, or of this node alone.
    Scope(bool),
    /// From now on, the views of this pane are needed.
    Turn(Pane),
    /// A request goes to the daemon. The text says in words what is being done.
    Ask(Request, String),
}

/// The state of the monitor.
#[derive(Debug, Default)]
pub struct Monitor {
    /// The last snapshot from the daemon.
    pub snapshot: Snapshot,
    /// Whether the jobs of all nodes are shown.
    pub whole: bool,
    /// The nodes whose jobs are missing then.
    pub unanswered: Vec<Unanswered>,
    /// The last view of the batch queue, or why there is none. Absent until the first answer.
    pub queue: Option<Result<queue::View, api::ApiError>>,
    /// The text of [`Pane::Network`].
    pub network: String,
    /// The order of the processes.
    pub order: Order,
    /// Whether a graph over time stands in the place of the bars.
    pub graph: bool,
    /// The values for that graph.
    pub past: Past,
    /// The reason why no snapshots arrive, if none do.
    pub lost: Option<String>,
    /// The quantity that the bars show.
    pub bars: Bars,
    /// The pane on which the arrow keys act.
    pub pane: Pane,
    /// Whether nodes that are down are shown as well.
    pub dead: bool,
    /// Whether a line of totals is shown.
    pub totals: bool,
    /// Whether the bars stand (`v`) or lie (`w`).
    pub standing: bool,
    /// Only processes and jobs that contain this text are shown.
    pub filter: String,
    /// The open prompt, and the text typed so far.
    pub prompt: Option<(Prompt, String)>,
    /// The box over the panes, if any.
    pub popup: Option<Popup>,
    /// The answer to the last request.
    pub message: String,
    /// Home and PID of the chosen process, which stay the same when rows move.
    chosen: Option<(String, i32)>,
    /// First visible row of the nodes, the migrations, the reservations and the jobs.
    pub scrolled: [usize; 5],
}

impl Monitor {
    /// A monitor that shows this snapshot.
    pub fn new(snapshot: Snapshot) -> Monitor {
        Monitor { snapshot, ..Monitor::default() }
    }

    /// Whether the batch queue stands in the place of the other panes.
    pub fn shows_queue(&self) -> bool {
        matches!(self.pane, Pane::Reserved | Pane::Jobs)
    }

    /// Turns to the batch queue, to the network, or back to the processes.
    pub fn turn_to(&mut self, pane: Pane) -> Effect {
        (self.pane, self.queue, self.network) = (pane, None, String::new());
        Effect::Turn(pane)
    }

    /// The nodes to show.
    pub fn nodes(&self) -> Vec<&NodeInfo> {
        self.snapshot.nodes.iter().filter(|node| self.dead || node.state != "down").collect()
    }

    /// The processes to show.
    pub fn processes(&self) -> Vec<&ProcessInfo> {
        self.rows().into_iter().map(|row| row.process).collect()
    }

    /// The processes to show, with their places in the tree.
    pub fn rows(&self) -> Vec<Listed<'_>> {
        let wanted = self.filter.to_lowercase();
        let has = |text: &str| text.to_lowercase().contains(&wanted);
        let matches = |p: &&ProcessInfo| {
            wanted.is_empty()
                || [&p.command, &p.job, &p.user, &p.node, &p.home, &p.state].into_iter().any(|text| has(text))
                || has(&p.pid.to_string())
        };
        self.order.arrange(self.snapshot.processes.iter().filter(matches).collect())
    }

    /// The migrations that have not ended.
    pub fn in_flight(&self) -> impl Iterator<Item = &MigrationInfo> {
        self.snapshot.migrations.iter().filter(|migration| !ended(migration))
    }

    /// The row of the chosen process.
    pub fn row(&self) -> Option<usize> {
        let processes = self.processes();
        processes.iter().position(|process| self.is_chosen(process)).or((!processes.is_empty()).then_some(0))
    }

    fn is_chosen(&self, process: &ProcessInfo) -> bool {
        self.chosen.as_ref().is_some_and(|(home, pid)| (&process.home, &process.pid) == (home, pid))
    }

    /// The chosen process.
    pub fn process(&self) -> Option<&ProcessInfo> {
        self.processes().get(self.row()?).copied()
    }

    fn choose(&mut self, row: usize) {
        let processes = self.processes();
        let chosen = processes.get(row.min(processes.len().saturating_sub(1)));
        self.chosen = chosen.map(|process| (process.home.clone(), process.pid));
    }

    /// Takes in a new view of the whole cluster.
    pub fn heard_of_all(&mut self, cluster: Cluster) {
        self.heard(cluster.snapshot);
        self.unanswered = cluster.unanswered;
    }

    /// Takes in a new snapshot.
    pub fn heard(&mut self, snapshot: Snapshot) {
        // The chosen process stays chosen while it lives. After that, the process in its row is chosen.
        let row = self.row();
        self.past.add(&snapshot.nodes);
        self.unanswered.clear();
        self.snapshot = snapshot;
        self.lost = None;
        if self.chosen.is_some() && !self.snapshot.processes.iter().any(|process| self.is_chosen(process)) {
            self.choose(row.unwrap_or(0));
        }
    }

    /// Takes in the daemon's answer to a request.
    pub fn answered(&mut self, doing: &str, answer: Result<Response, api::ApiError>) {
        match answer {
            Ok(Response::Explain(found)) => {
                self.message.clear();
                let lines = command_line::moves::explained(&found);
                self.popup = Some(Popup::Text(doing.to_string(), lines));
            }
            Ok(Response::Why(why)) => {
                self.message.clear();
                let mut lines = vec![format!("{}: {}", why.decision, why.reason), String::new()];
                lines.extend(why.numbers.iter().map(|(name, value)| format!("{name:<28} {value:>14.3}")));
                self.popup = Some(Popup::Text(doing.to_string(), lines));
            }
            Ok(Response::Signalled { pids }) => {
                self.message = format!("{doing}: done, {} in all", pids.len())
            }
            Ok(_) => self.message = format!("{doing}: done"),
            Err(error) if error.blockers.is_empty() => {
                self.message = format!("{}: {} ({})", error.what, error.why, error.next);
            }
            Err(error) => {
                let lines = error.blockers.iter().map(|b| format!("{:<10} {}", b.kind, b.what)).collect();
                self.popup = Some(Popup::Text(error.what, lines));
            }
        }
    }

    /// Handles a key.
    pub fn key(&mut self, key: KeyEvent) -> Effect {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => Effect::Quit,
                KeyCode::Char('z') => Effect::Suspend,
                _ => Effect::Draw,
            };
        }
        if self.prompt.is_some() {
            return self.typed(key.code);
        }
        if self.popup.take().is_some() {
            return Effect::Draw;
        }
        match key.code {
            KeyCode::Char('q') => return Effect::Quit,
            KeyCode::Char('l') => self.bars = Bars::Load,
            KeyCode::Char('s') => self.bars = Bars::Speed,
            KeyCode::Char('m') => self.bars = Bars::Memory,
            KeyCode::Char('u') => self.bars = Bars::Utilisation,
            KeyCode::Char('d') => self.dead = !self.dead,
            KeyCode::Char('t') => self.totals = !self.totals,
            KeyCode::Char('v') => (self.standing, self.graph) = (true, false),
            KeyCode::Char('w') => (self.standing, self.graph) = (false, false),
            KeyCode::Char('g') => self.graph = !self.graph,
            KeyCode::Char('<') => self.order.step(-1),
            KeyCode::Char('>') => self.order.step(1),
            KeyCode::Char('r') => self.order.reversed = !self.order.reversed,
            KeyCode::Char('T') => self.order.tree = !self.order.tree,
            KeyCode::Char('c') => {
                self.whole = !self.whole;
                return Effect::Scope(self.whole);
            }
            KeyCode::Char('b') if !self.shows_queue() => return self.turn_to(Pane::Jobs),
            KeyCode::Char('n') if self.pane != Pane::Network => return self.turn_to(Pane::Network),
            KeyCode::Char('b' | 'n') => return self.turn_to(Pane::Processes),
            KeyCode::Char('?') => self.popup = Some(Popup::Help),
            KeyCode::Char('/') => self.prompt = Some((Prompt::Filter, self.filter.clone())),
            KeyCode::Esc => {
                self.filter.clear();
                self.message.clear();
            }
            KeyCode::Tab => self.pane = next(self.pane),
            KeyCode::BackTab if self.shows_queue() => self.pane = next(self.pane),
            KeyCode::BackTab => self.pane = next(next(self.pane)),
            KeyCode::Up | KeyCode::Char('k') => self.step(-1),
            KeyCode::Down | KeyCode::Char('j') => self.step(1),
            KeyCode::PageUp => self.step(-10),
            KeyCode::PageDown => self.step(10),
            KeyCode::Home => self.step(isize::MIN),
            KeyCode::End => self.step(isize::MAX),
            KeyCode::Char(letter @ ('M' | 'H' | 'P' | 'K' | 'J' | 'e' | 'y')) => return self.act(letter),
            _ => {}
        }
        Effect::Draw
    }

    fn step(&mut self, by: isize) {
        let queue = self.queue.as_ref().and_then(|view| view.as_ref().ok());
        let (at, most) = match self.pane {
            Pane::Processes => {
                let row = self.row().unwrap_or(0).saturating_add_signed(by);
                return self.choose(row);
            }
            Pane::Nodes => (0, self.nodes().len()),
            Pane::Migrations => (1, self.snapshot.migrations.len()),
            Pane::Reserved => (2, queue.map_or(0, |view| view.overview.nodes.len())),
            Pane::Network => (4, self.network.lines().count()),
            Pane::Jobs => (3, queue.map_or(0, |view| view.jobs(&self.filter).len())),
        };
        self.scrolled[at] = self.scrolled[at].saturating_add_signed(by).min(most.saturating_sub(1));
    }

    /// Handles a key that concerns the chosen process.
    fn act(&mut self, letter: char) -> Effect {
        if self.pane == Pane::Network {
            self.message =
                "that key is for processes, which `n` shows; `mosctl service` changes services".into();
            return Effect::Draw;
        }
        if self.shows_queue() {
            self.message =
                "that key is for processes, which `b` shows; `mosq` changes the queue's jobs".into();
            return Effect::Draw;
        }
        let Some(process) = self.process() else {
            self.message = "there is no process to act on".into();
            return Effect::Draw;
        };
        let (pid, what, locked) = (process.pid, process.pid.to_string(), process.locked);
        let home = Some(process.home.clone()).filter(|home| *home != self.snapshot.node);
        let (subject, job) = (Subject { what: what.clone(), home }, process.job.clone());
        let prompt = match letter {
            'M' => Prompt::Move(subject),
            'K' => Prompt::Signal(subject),
            'J' if job.is_empty() => {
                self.message =
                    format!("{pid} is a guest here, and only its home knows its job; `c` asks all homes");
                return Effect::Draw;
            }
            'J' => Prompt::Signal(Subject { what: format!("job:{job}"), ..subject }),
            'H' => return subject.move_to("home"),
            'P' if locked => return subject.ask(Request::Unpin { what }, format!("unpinning {pid}")),
            'P' => return subject.ask(Request::Pin { what, node: None }, format!("pinning {pid}")),
            'y' => return subject.ask(Request::Why { what }, format!("why {pid} is where it is")),
            _ => {
                let to = "best".to_string();
                return subject.ask(Request::Explain { what, to }, format!("what moving {pid} would take"));
            }
        };
        self.prompt = Some((prompt, String::new()));
        Effect::Draw
    }

    /// Sends the signal that was typed.
    fn signal(&mut self, subject: &Subject, typed: &str) -> Effect {
        match command_line::signal::number(typed) {
            Ok(signal) => {
                let doing = format!("sending SIG{} to {}", command_line::signal::name(signal), subject.what);
                subject.ask(Request::Signal { what: subject.what.clone(), signal }, doing)
            }
            Err(why) => {
                self.message = why;
                Effect::Draw
            }
        }
    }

    /// Handles a key that is typed into the prompt.
    fn typed(&mut self, code: KeyCode) -> Effect {
        let Some((prompt, text)) = &mut self.prompt else { return Effect::Draw };
        match code {
            KeyCode::Char(letter) if text.chars().count() < MAX_TYPED => text.push(letter),
            KeyCode::Backspace => drop(text.pop()),
            KeyCode::Esc => {
                if *prompt == Prompt::Filter {
                    self.filter.clear();
                }
                self.prompt = None;
                return Effect::Draw;
            }
            KeyCode::Enter => {
                let (prompt, text) = (prompt.clone(), text.trim().to_string());
                self.prompt = None;
                return match prompt {
                    Prompt::Move(subject) => subject.move_to(if text.is_empty() { "best" } else { &text }),
                    Prompt::Signal(subject) => {
                        self.signal(&subject, if text.is_empty() { "TERM" } else { &text })
                    }
                    Prompt::Filter => Effect::Draw,
                };
            }
            _ => {}
        }
        if *prompt == Prompt::Filter {
            self.filter.clone_from(text);
        }
        Effect::Draw
    }
}

fn next(pane: Pane) -> Pane {
    match pane {
        Pane::Nodes => Pane::Processes,
        Pane::Processes => Pane::Migrations,
        Pane::Migrations => Pane::Nodes,
        Pane::Reserved => Pane::Jobs,
        Pane::Jobs => Pane::Reserved,
        Pane::Network => Pane::Network,
    }
}

/// Whether a migration has ended.
pub fn ended(migration: &MigrationInfo) -> bool {
    matches!(migration.phase.as_str(), "done" | "failed" | "lost" | "restarted")
}

#[cfg(test)]
pub mod tests;
