//! A launcher's part when runs get other homes (docs/internals/homes.md). The daemons hand the processes over. The old launcher holds
//! the run meanwhile, and the new one is the parent of the `migckpt` that takes it.

use super::copy::Copy;
use super::files::Scratch;
use super::place::Place;
use super::run::Run;
use super::spawn::{Child, Plan, Stream};
use super::{Launcher, Message, Slot};
use crate::link::{self, Arrival, Cause, End, Held, Listed, Part, Pulse, Report, RunOrder, Serial, Work};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep, timeout};

/// How long a run is expected, and how long an arrival waits for the server's word of it.
const EXPECTED_FOR: Duration = Duration::from_mins(2);
const ARRIVAL_WAITS: Duration = Duration::from_secs(10);
/// How long the server may take to name another home, and how often it is asked meanwhile.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
const ASK_EVERY: Duration = Duration::from_millis(200);
/// How long the launcher waits for a server that has no link to it.
const LINK_LIMIT: Duration = Duration::from_secs(5);

impl Launcher {
    fn has_server(&self) -> bool {
        self.server.borrow().1.as_ref().is_some_and(|server| !server.is_closed())
    }

    /// Tells the daemon of all runs, when the server knows this pulse and has sent all starts from before it.
    pub(super) async fn list_runs(&self, pulse: Pulse, mut daemon: UnixStream) -> io::Result<()> {
        self.take_pulse(pulse);
        let echoed = self.echoed.notified();
        self.send(Report::Echo);
        if self.has_server() {
            let _ = timeout(LINK_LIMIT, echoed).await;
        }
        let listed = |Slot { held, .. }: &Slot| Listed {
            serial: held.part.serial,
            task: held.part.placement.task.to_string(),
            has_ended: held.end.is_some(),
        };
        let all = Vec::from_iter(self.runs.borrow().values().map(listed));
        link::write(&mut daemon, &all).await
    }

    /// Passes a daemon's connection on to a run. The server's order to expect one takes another way.
    pub(super) async fn pass_on(&self, serial: Serial, message: Message) -> io::Result<()> {
        let found = async {
            loop {
                let started = self.started.notified();
                let messages = self.runs.borrow().get(&serial).map(|slot| slot.messages.clone());
                match messages {
                    Some(messages) => return messages,
                    None => started.await,
                }
            }
        };
        let limit = if matches!(message, Message::Arrive(..)) { ARRIVAL_WAITS } else { Duration::ZERO };
        timeout(limit, found).await?.send(message).map_err(|_| io::ErrorKind::NotFound.into())
    }

    /// Asks the server for another home of a run. Returns its name, and the run's serial there. Other messages go to `later`.
    pub(super) async fn ask_for_home(
        &self,
        serial: Serial,
        refusers: &[String],
        messages: &mut UnboundedReceiver<Message>,
        later: &mut VecDeque<Message>,
    ) -> Result<(String, Serial), String> {
        let begun = Instant::now();
        while begun.elapsed() < if self.has_server() { ANSWER_LIMIT } else { LINK_LIMIT } {
            self.report(serial, link::RunReport::Leaves(refusers.into()));
            match timeout(ASK_EVERY, messages.recv()).await {
                Ok(Some(Message::Order(RunOrder::Rehome(answer)))) => return answer,
                Ok(Some(message)) => {
                    let ends = matches!(message, Message::Order(RunOrder::Stop { .. } | RunOrder::Park));
                    later.push_back(message);
                    if ends {
                        return Err("it is being ended".into());
                    }
                }
                Ok(None) => sleep(ASK_EVERY).await,
                Err(_) => {}
            }
        }
        Err("the queue's server does not answer".into())
    }

    /// Waits for a run that comes from another home, and follows it to its end.
    pub(super) async fn expect(
        self: Rc<Self>,
        part: Part,
        work: Rc<Work>,
        copy: Option<Rc<Copy>>,
        mut messages: UnboundedReceiver<Message>,
    ) -> End {
        let never_ran = End { cause: Cause::Unfit, ..End::default() };
        let Ok(Some(Message::Arrive(arrival, mut daemon))) = timeout(EXPECTED_FOR, messages.recv()).await
        else {
            return never_ran;
        };
        let scratch = Scratch { folder: arrival.scratch.clone().into() };
        // A run removes its scratch in the end, so it must be this node's own.
        let run = match scratch.paths().iter().find(|path| path.symlink_metadata().is_ok()) {
            Some(path) => Err(format!("it has a {} already", path.display())),
            None if let Some(copy) = &copy
                && let Err(why) = copy.await_lease().await =>
            {
                Err(why)
            }
            None => Run::new(Rc::clone(&self), part.clone(), work, scratch, copy)
                .map_err(|error| error.to_string()),
        };
        let told = link::write(&mut daemon, &run.as_ref().map(drop)).await;
        let (Ok(mut run), Ok(())) = (run, told) else { return never_ran };
        run.allow_gpu_copy();
        let Ok((child, mut says)) = take_over(&run.place, daemon) else { return never_ran };
        run.go_on_with(child, &arrival);
        let mut early = Default::default();
        let stop = super::run::await_stop(&mut messages, &mut early);
        if !tokio::select! { said = says.read_u8() => said.is_ok(), () = stop => false } {
            return End { cause: Cause::Unfit, ..run.finish().await };
        }
        run.allow_gpu_copy();
        let begun = run.begun;
        self.runs.borrow_mut().entry(part.serial).and_modify(|slot| {
            (slot.held, slot.begun) = (Held { is_expected: false, ..slot.held.clone() }, begun);
        });
        if let (Some(copy), Ok(pid)) = (&run.copy, run.whole_tree()) {
            copy.arrive(pid);
        }
        self.report(part.serial, link::RunReport::Arrived);
        run.follow(messages, early).await
    }
}

/// Starts the process that takes a run over, with the daemon at its input. It writes to the pipe when the run is this node's.
fn take_over(place: &Place, daemon: UnixStream) -> io::Result<(Child, pipe::Receiver)> {
    let (program, daemon, (writer, reader)) =
        (api::beside("migckpt"), OwnedFd::from(daemon.into_std()?), pipe::pipe()?);
    let words = [program.as_os_str()].into_iter().chain(["restore", "--take-over", "-"].map(OsStr::new));
    let streams = [daemon.try_clone()?, writer.into_blocking_fd()?, daemon].map(Stream::Open);
    let plan =
        Plan { group: Some(&place.group), streams, ..Plan::of(&place.work.owner, words, "/".as_ref()) };
    Ok((plan.spawn()?, reader))
}

impl Run {
    /// Holds the run for a daemon that hands it over, until that hangs up. `home`: see [`Launcher::ask_for_home`].
    pub(super) async fn leave(&mut self, home: Result<(String, Serial), String>, mut daemon: UnixStream) {
        let (next, was_on) = (home.as_ref().ok().map(|(_, next)| *next), self.share().node.clone());
        let departure = async {
            let (node, serial) = home?;
            let pid = self.whole_tree()?;
            self.check_devices()?;
            self.allow_gpu_copy();
            if self.is_away() {
                self.move_to(self.launcher.node.clone()).await?;
            }
            let Place { work, scratch, .. } = &*self.place;
            let ran_ms = self.begun.elapsed().as_millis() as u64;
            Ok::<_, String>(link::Departure {
                node,
                pid,
                owner: work.owner.clone(),
                folder: work.launch.folder.path().into(),
                arrival: Arrival {
                    serial,
                    scratch: scratch.folder.clone().into(),
                    ran_ms,
                    is_warned: self.is_warned,
                },
            })
        };
        let departure = departure.await;
        let is_told = link::write(&mut daemon, &departure).await.is_ok() && departure.is_ok();
        let launcher = Rc::clone(&self.launcher);
        let must_pause = async {
            while !launcher.must_pause() {
                sleep(ASK_EVERY).await;
            }
        };
        let stays = !is_told
            || tokio::select! { stays = link::read(&mut daemon) => stays.unwrap_or(false), () = must_pause => false };
        self.copy.iter().for_each(|copy| copy.end_move(stays));
        // Without the daemon's word, only the new launcher can tell.
        if !stays {
            return;
        }
        next.into_iter().for_each(|next| self.report(link::RunReport::Stayed(next)));
        if was_on != self.share().node {
            let failure = self.move_to(was_on).await.err();
            self.report(link::RunReport::Moved(self.share().node.clone(), failure));
        }
    }
}
