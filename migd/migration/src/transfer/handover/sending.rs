//! The old home's end: sends the memory in rounds, then the frozen job, and offers it.

use super::address::Leaving;
use super::gpu_memory::{self, GpuMemory};
use super::{Briefing, EPOCH, FROZEN, OFFER, Opening, PATIENCE, REFUSED, RUNS, SILENT, Sink, Terms, Word};
use super::{hear, limit, take_back, tell};
use crate::resources::folders::caches;
use crate::transfer::commit::offer::{OldAction, OldEvent, OldHome};
use crate::transfer::source::candidates::Candidate;
use crate::transfer::source::precopy::PreCopy;
use anyhow::{Context, anyhow, bail, ensure};
use api::move_options::{Manner, PostCopy};
use checkpoint::cli::handover::{Departing, OwnAddress};
use checkpoint::gpu::Gpus;
use checkpoint::inspect::tree;
use checkpoint::restore::ahead::fitting;
use checkpoint::series::scratch;
use checkpoint::tracee::Tracee;
use linux::time_namespace::{Offsets, clocks_ns};
use std::collections::BTreeMap;
use std::io::{self, BufWriter, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use wire::link::{ImageWriter, Link};
use wire::page_streams::TlsStream;
use wire::page_streams::outbound::{Outbound, Pace};
use wire::rounds;

struct Sender {
    terms: Terms,
    daemon: UnixStream,
    /// Gets a message when the daemon has found no ties.
    agreed: mpsc::Receiver<()>,
    control: TlsStream,
    socket: TcpStream,
    address: Leaving,
    patience: Duration,
    gpu_memory: GpuMemory,
}

/// Hands a process over with its descendants. After an error they run on here.
pub fn run(root: i32) -> anyhow::Result<()> {
    let Briefing { daemon, connections: [control, link, page_streams @ ..], terms, key } = Briefing::take()?;
    let (config, socket) = (key.client_config()?, control.try_clone()?);
    let agreed = listen(&daemon, [&control, &link].into_iter().chain(&page_streams))?;
    let connect = |socket| TlsStream::connect(socket, Arc::clone(&config), cluster_key::server_name());
    let control = connect(control).context(SILENT)?;
    let mut gpus = Gpus::find(&tree::descendants(root))?;
    let (address, patience) = (Leaving::of(root)?, PATIENCE + gpu_memory::time_for(&gpus));
    let mut sender = Sender {
        terms,
        daemon,
        agreed,
        control,
        socket,
        address,
        patience,
        gpu_memory: GpuMemory::default(),
    };
    let candidates = with_tasks_ahead(root)?;
    sender.open(root, &candidates)?;
    let sink = Sink::default();
    let dial = || {
        let name = cluster_key::server_name();
        let link = Link::connect(link, Arc::clone(&config), name, PATIENCE, Box::new(sink.clone()))?;
        let page_streams = page_streams.into_iter().map(connect).collect::<io::Result<_>>()?;
        Ok((link, Outbound::start(page_streams, Pace::new(0))?))
    };
    let (link, page_streams) = dial().map_err(|error: io::Error| sender.explain(error.into()))?;
    let mut out = ImageWriter::new(link, sink.credits, EPOCH, PATIENCE);
    // The old home may be switched off at once, so no page can stay behind.
    let manner = Manner { post_copy: PostCopy::Never, ..Manner::default() };
    let goes_ahead = gpu_memory::stage_ahead(&mut gpus, root)?;
    let mut memory = PreCopy::resume(&candidates, manner, BTreeMap::new());
    memory.leave_shared();
    let send_ahead = || {
        sender.gpu_memory.report(&gpus, &mut memory)?;
        memory.run(&mut out, page_streams, &mut || sender.goes_on())?;
        if goes_ahead {
            gpus.reserve()?;
            memory.catch_up(&mut out, &mut || sender.goes_on())?;
        }
        anyhow::Ok(())
    };
    let ahead = send_ahead();
    let Terms { shared, scratch, port, .. } = &sender.terms;
    let frozen = ahead.and_then(|()| {
        Departing::freeze(root, gpus, shared, scratch, *port, &mut sender.address).map_err(anyhow::Error::msg)
    });
    let outcome = frozen.map_err(|error| sender.explain(error)).and_then(|mut job| {
        let sent =
            sender.send(&mut job, &candidates, &mut memory, out).map_err(|error| sender.explain(error));
        sender.commit(job, sent)
    });
    if outcome.is_err() {
        memory.stop();
    }
    outcome
}

/// Has a thread hear the daemon, and end these connections when it hangs up.
fn listen<'a>(
    daemon: &UnixStream,
    connections: impl Iterator<Item = &'a TcpStream>,
) -> io::Result<mpsc::Receiver<()>> {
    let connections = connections.map(TcpStream::try_clone).collect::<io::Result<Vec<_>>>()?;
    let (mut daemon, (agree, agreed)) = (daemon.try_clone()?, mpsc::channel());
    linux::threads::spawn("daemon", move || {
        while daemon.read_exact(&mut [0]).is_ok() && agree.send(()).is_ok() {}
        connections.iter().for_each(|connection| _ = connection.shutdown(Shutdown::Both));
    })?;
    Ok(agreed)
}

/// The processes for which the new home can make tasks before it has their states: those in the session of the first one.
fn with_tasks_ahead(root: i32) -> anyhow::Result<Vec<Candidate>> {
    let mut chosen: Vec<Candidate> = Vec::new();
    for one in Candidate::at_home(root) {
        if one.ids.sid == root && one.parent.is_none_or(|parent| chosen.iter().any(|up| up.pid == parent)) {
            chosen.push(one);
        }
    }
    ensure!(!chosen.is_empty(), "its first process has ended, or does not lead a session");
    Ok(chosen)
}

impl Sender {
    fn open(&mut self, root: i32, candidates: &[Candidate]) -> io::Result<()> {
        let (its, own, now) = (Offsets::of(root)?, Offsets::of(std::process::id() as i32)?, clocks_ns());
        let clocks_ns = (
            now.0.saturating_add_signed(its.monotonic_ns - own.monotonic_ns),
            now.1.saturating_add_signed(its.boottime_ns - own.boottime_ns),
        );
        limit(&self.socket, self.patience)?;
        tell(
            &mut self.control,
            &Opening {
                family: candidates.iter().map(|one| one.ids).collect(),
                clocks_ns,
                address: self.address.ip(),
                patience: self.patience,
            },
        )
    }

    /// Fails if the new home has said anything, which is a refusal before the offer, or if the connection has ended.
    fn goes_on(&self) -> io::Result<()> {
        match linux::fd::events_now(self.socket.as_fd(), libc::POLLIN as u16)? {
            0 => Ok(()),
            _ => Err(io::Error::other(SILENT)),
        }
    }

    /// The new home's reason, if it has refused the job. Any error here is only a sign of that.
    fn explain(&mut self, error: anyhow::Error) -> anyhow::Error {
        match self.goes_on().is_err().then(|| hear(&mut self.control)) {
            Some(Ok(Word::Refused(why))) => anyhow!("{REFUSED}{why}"),
            Some(_) => anyhow!(SILENT),
            None => error,
        }
    }

    /// Sends what the new home lacks of the frozen job.
    fn send(
        &mut self,
        job: &mut Departing,
        candidates: &[Candidate],
        memory: &mut PreCopy,
        mut out: ImageWriter,
    ) -> anyhow::Result<()> {
        for (pid, image) in job.tree.pids().into_iter().zip(&job.images) {
            caches::flush_open(pid, image, |_| true).map_err(anyhow::Error::msg)?;
        }
        writeln!(self.daemon, "{FROZEN}")?;
        let made = Vec::from_iter(candidates.iter().map(|one| (one.ids.pid, one.ids.ppid)));
        let (fitting, pids) = (fitting(&made, &job.images), job.tree.pids());
        // Pre-copy follows only the first of several processes with one memory.
        if memory.follows_all(&pids) {
            job.maps.drain(..).for_each(|(pid, maps)| memory.frozen_with(pid, maps));
        }
        memory.follow_only(|pid| fitting.contains(&pid));
        self.gpu_memory.report(&job.gpus, memory)?;
        let carried = memory.last(&mut out, &pids, &job.images, &BTreeMap::new())?;
        rounds::image(&mut out).and_then(|()| out.flush())?;
        // The link lasts as long as its writer, and the new home closes it when it has read everything.
        std::mem::forget(out);
        pids.iter().zip(&mut job.images).try_for_each(|(&pid, image)| memory.find_guards(pid, image))?;
        limit(&self.socket, self.patience + crate::time_for(pids.len()))?;
        let mut control = BufWriter::with_capacity(64 << 10, &mut self.control);
        scratch::tree::send(&self.terms.scratch, &mut control)?;
        job.write(&mut control, &carried).map_err(anyhow::Error::msg)?;
        control.flush()?;
        self.agreed.recv().context("the change was called off")?;
        ensure!(job.tree.tracees().all(|one| one.check_alive().is_ok()), "one of its processes was killed");
        Ok(())
    }

    /// Offers the job if it was `sent`, and ends it here or lets it go on.
    fn commit(&mut self, mut job: Departing, sent: anyhow::Result<()>) -> anyhow::Result<()> {
        let (mut machine, folder) = (OldHome::default(), self.terms.folder.clone());
        let mut event = if sent.is_ok() { OldEvent::Sent } else { OldEvent::Failed };
        let mut why = sent.err();
        loop {
            for action in machine.step(event) {
                let done = match action {
                    OldAction::Hold => job
                        .tree
                        .tracees_mut()
                        .try_for_each(Tracee::hold_for_offer)
                        .map_err(anyhow::Error::from),
                    OldAction::Offer => self.offer().map(|()| event = OldEvent::Runs),
                    OldAction::TakeBack => {
                        event = OldEvent::Renamed { is_taken: take_back(&folder) };
                        Ok(())
                    }
                    OldAction::Thaw => {
                        self.address.resume();
                        let given = job.gpus.give_back(&mut job.tree);
                        let _ = (job.tree.thaw(), std::fs::remove_dir_all(&folder));
                        given?;
                        return Err(why.unwrap_or_else(|| anyhow!("the new home has not taken it")));
                    }
                    OldAction::Discard => {
                        let passing = self.address.hand_over();
                        self.discard(job, why.is_none());
                        passing.map(std::thread::JoinHandle::join);
                        return Ok(());
                    }
                };
                if let Err(error) = done {
                    (event, why) = (OldEvent::Failed, Some(error));
                    break;
                }
            }
        }
    }

    /// Makes the offer, and waits until the job runs at the new home.
    fn offer(&mut self) -> anyhow::Result<()> {
        let path = self.terms.folder.join(OFFER);
        std::fs::File::create_new(&path).with_context(|| format!("making {}", path.display()))?;
        // A refusal may have come before the connection has ended.
        let _ = tell(&mut self.control, &Word::Offered);
        match hear(&mut self.control).context(SILENT)? {
            Word::Runs => Ok(()),
            Word::Refused(why) => bail!("{REFUSED}{why}"),
            _ => bail!("the new home's answer makes no sense"),
        }
    }

    /// Ends the originals. `is_heard`: the new home has said that their copies run.
    fn discard(&mut self, job: Departing, is_heard: bool) {
        let (stood, signals) = (job.since.elapsed(), job.late_signals());
        job.end(|| drop(tell(&mut self.control, &Word::Signals(signals))));
        // Otherwise the new home may still have to look at the offer.
        if is_heard {
            let _ = writeln!(self.daemon, "{RUNS} {}", stood.as_micros());
            let _ = std::fs::remove_dir_all(&self.terms.folder);
        }
    }
}
