//! A job that runs nothing but the steps of the command that has submitted it.

use super::Plan;
use super::events::{Event, Events};
use crate::stop::Stop;
use crate::{server, words};
use api::ErrorKind;
use nix::libc::SIGWINCH;
use parking_lot::Mutex;
use queue_api::client::Client;
use queue_api::variables::{self, Inside};
use queue_api::{Action, Exit, Launch, Request, Response, State, StepEntry, frame};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

/// A job that starts within this time is not said to wait.
const AT_ONCE: Duration = Duration::from_millis(500);
/// How long the server may take to note the end.
const LAST_ANSWER: Duration = Duration::from_secs(5);
/// The pause between two attempts to reach the server again.
const PAUSE: Duration = Duration::from_millis(250);

pub struct Allocation(Arc<Mutex<Told>>);

/// The connection to the server, and what a new one has to repeat.
struct Told {
    stream: UnixStream,
    steps: Vec<StepEntry>,
    exit: Option<Exit>,
}

/// Forwards the server's answers as events. After the job has started, it reconnects whenever the connection breaks.
fn follow(mut client: Client, socket: Option<&Path>, job: u64, told: &Mutex<Told>, events: &Sender<Event>) {
    let mut runs = false;
    loop {
        let answer = client.receive();
        if runs && answer.as_ref().is_err_and(|error| error.kind == ErrorKind::NodeDown) {
            client = loop {
                std::thread::sleep(PAUSE);
                if let Some(client) = reclaim(socket, job, told) {
                    break client;
                }
            };
            continue;
        }
        runs |= matches!(answer, Ok(Response::Granted(..)));
        let is_last = matches!(answer, Err(_) | Ok(Response::Ended(_)));
        if events.send(Event::Server(answer)).is_err() || is_last {
            return;
        }
    }
}

fn reclaim(socket: Option<&Path>, job: u64, told: &Mutex<Told>) -> Option<Client> {
    let mut client = Client::reconnect(socket).ok()?;
    let mut told = told.lock();
    client.send(&Request::Reclaim(server::whole(job))).ok()?;
    // The server may have written none of this down.
    client.send(&Request::Steps(told.steps.clone())).ok()?;
    told.exit.map(|exit| client.send(&Request::Finish(exit))).transpose().ok()?;
    told.stream = client.stream().try_clone().ok()?;
    Some(client)
}

impl Allocation {
    /// Submits the job and waits for its start, after which the plan has its variables. A signal cancels it.
    pub fn wait(plan: &mut Plan, events: &Events) -> Result<(Allocation, Inside), Stop> {
        let mut draft = plan.draft.clone();
        let Launch { folder, submit_folder, umask, dialect, .. } = draft.launch;
        draft.launch =
            Launch { folder, submit_folder, umask, dialect, stdout: "/dev/null".into(), ..Launch::default() };
        let mut client = Client::connect(plan.socket.as_deref())?;
        let stream = client.stream().try_clone().map_err(|error| Stop::Usage(error.to_string()))?;
        let (job, sender) = (draft.submit(&mut client)?, events.sender.clone());
        let told = Arc::new(Mutex::new(Told { stream, steps: Vec::new(), exit: None }));
        let (allocation, socket) = (Allocation(Arc::clone(&told)), plan.socket.clone());
        std::thread::spawn(move || follow(client, socket.as_deref(), job, &told, &sender));
        let mut deadline = Some(Instant::now() + AT_ONCE);
        let (placement, spec) = loop {
            match events.next(deadline) {
                None => {
                    plan.inform(&format!("job {job} queued and waiting for resources"));
                    deadline = None;
                }
                Some(Event::Server(answer)) => match answer? {
                    Response::Granted(placement, spec) => break (*placement, spec),
                    Response::Ended(entry) => {
                        return Err(Stop::Said(
                            1,
                            format!("{}: job {job} {}", plan.tool, words::course(&entry)),
                        ));
                    }
                    _ => {}
                },
                Some(Event::Signal { number, .. }) if number != SIGWINCH => {
                    server::act(
                        &mut Client::connect(plan.socket.as_deref())?,
                        Action::Cancel,
                        &[server::whole(job)],
                    )?;
                    let status = Exit::Signal(number as u8).status();
                    return Err(Stop::Said(status, format!("{}: job {job} was cancelled", plan.tool)));
                }
                Some(_) => {}
            }
        };
        if deadline.is_none() {
            plan.inform(&format!("job {job} has been allocated resources"));
        }

        plan.draft.set(variables::of_task(&placement, &spec, &plan.draft.launch, None, None, None, None));
        Ok((allocation, Inside { placement, name: spec.name, node: None }))
    }

    /// Tells the server of steps.
    pub fn tell(&self, news: Vec<StepEntry>) {
        if !news.is_empty() {
            let mut told = self.0.lock();
            told.steps.extend_from_slice(&news);
            let _ = frame::write(&told.stream, &Request::Steps(news));
        }
    }

    /// Ends the job, and returns the command's exit status. If the queue has ended it first, that is told.
    pub fn finish(self, plan: &Plan, exit: Exit, events: &Events) -> u8 {
        if events.end.get().is_none() {
            let mut told = self.0.lock();
            told.exit = Some(exit);
            let _ = frame::write(&told.stream, &Request::Finish(exit));
            drop(told);
            let deadline = Some(Instant::now() + LAST_ANSWER);
            while events.end.get().is_none() && events.next(deadline).is_some() {}
        }
        match events.end.get() {
            Some(Some(entry)) if !matches!(entry.state, State::Completed | State::Failed) => {
                plan.complain(&format!("job {} {}", entry.job, words::course(entry)));
                exit.status().max(1)
            }
            _ => exit.status(),
        }
    }
}
