//! A job that runs nothing but the steps of the command that has submitted it.

use super::Plan;
use super::events::{Event, Events};
use crate::stop::Stop;
use crate::{server, words};
use nix::libc::SIGWINCH;
use queue_api::client::Client;
use queue_api::variables::{self, Inside};
use queue_api::{Action, Exit, Launch, Request, Response, State, StepEntry, frame};
use std::os::unix::net::UnixStream;

use std::time::{Duration, Instant};

/// A job that starts within this time is not said to wait.
const AT_ONCE: Duration = Duration::from_millis(500);
/// How long the server may take to note the end.
const LAST_ANSWER: Duration = Duration::from_secs(5);

pub struct Allocation {
    stream: UnixStream,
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
        std::thread::spawn(move || {
            loop {
                let answer = client.receive();
                let is_last = answer.is_err();
                if sender.send(Event::Server(answer)).is_err() || is_last {
                    break;
                }
            }
        });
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
        Ok((Allocation { stream }, Inside { placement, name: spec.name, node: None }))
    }

    /// Tells the server of steps. If it is gone, they stay unrecorded.
    pub fn tell(&self, news: Vec<StepEntry>) {
        if !news.is_empty() {
            let _ = frame::write(&self.stream, &Request::Steps(news));
        }
    }

    /// Ends the job, and returns the command's exit status. If the queue has ended it first, that is told.
    pub fn finish(self, plan: &Plan, exit: Exit, events: &Events) -> u8 {
        if events.end.get().is_none() && frame::write(&self.stream, &Request::Finish(exit)).is_ok() {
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
