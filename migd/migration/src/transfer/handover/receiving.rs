//! The new home's end: places the rounds in tasks that it has made ahead, rebuilds the job in them, and takes the offer.

use super::{Briefing, EPOCH, Opening, PATIENCE, RUNS, Sink, TAKEN, Terms, Word};
use super::{hear, limit, rename_offer, tell};
use crate::error::MoveError;
use crate::transfer::commit::offer::{NewAction, NewEvent, NewHome};
use crate::transfer::target::arrivals::{Arrival, Arrivals};
use crate::transfer::target::{Act, Ahead, Tasks};
use anyhow::{Context, bail, ensure};
use checkpoint::cli::handover::{fit_files, numbers};
use checkpoint::image::Vma;
use checkpoint::image::stream::StreamReader;
use checkpoint::restore::standalone::Restored;
use checkpoint::restore::standalone::ahead::{make_root, rebuild};
use checkpoint::restore::{FileSource, ahead};
use checkpoint::series::scratch;
use linux::time_namespace::clocks_ns;
use machine::intake::NO_ROOM;
use net::job_address::{self, Network};
use std::io::{self, BufReader, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::link::{ImageReader, Link};
use wire::page_streams::inbound::Inbound;
use wire::page_streams::{PAGE_STREAMS, TlsStream};
use wire::rounds::Piece;

/// How often the end of a connection is looked for while nothing comes.
const LOOK_EVERY: Duration = Duration::from_millis(20);

struct Receiver {
    terms: Terms,
    daemon: UnixStream,
    control: BufReader<TlsStream>,
    socket: TcpStream,
    /// The connections of a job with an address of its own.
    connections: Option<job_address::Arrival>,
}

/// Takes a job over. Returns the PID of its first process, which runs.
pub fn run() -> anyhow::Result<i32> {
    let Briefing { daemon, connections: [control, link, page_streams @ ..], terms, key } = Briefing::take()?;
    let (config, socket) = (key.server_config()?, control.try_clone()?);
    let control = TlsStream::accept(control, Arc::clone(&config)).context("the old home does not answer")?;
    let mut receiver = Receiver {
        terms,
        daemon,
        control: BufReader::with_capacity(64 << 10, control),
        socket,
        connections: None,
    };
    // The old home is to read the reason before it finds these closed.
    let copies = [link.try_clone()?, page_streams[0].try_clone()?, page_streams[1].try_clone()?];
    let mut fresh = receiver.terms.scratch.clone();
    fresh.retain(|top| top.symlink_metadata().is_err());
    let outcome = receiver.build(link, page_streams, &config).and_then(|restored| receiver.commit(restored));
    if let Err(error) = &outcome {
        let _ = tell(receiver.control.get_mut(), &Word::Refused(format!("{error:#}")));
    }
    drop(copies);
    // The copy would be in the way of the next attempt, and the daemon may be gone.
    let _ = outcome.is_err().then(|| scratch::remove(&fresh));
    outcome
}

fn has_hung_up(socket: &impl AsFd) -> bool {
    linux::fd::events_now(socket.as_fd(), libc::POLLRDHUP as u16) != Ok(0)
}

impl Receiver {
    fn build(
        &mut self,
        link: TcpStream,
        page_streams: [TcpStream; PAGE_STREAMS],
        config: &Arc<rustls::ServerConfig>,
    ) -> anyhow::Result<Restored> {
        limit(&self.socket, PATIENCE)?;
        let Opening { family, clocks_ns: told, address, patience } =
            hear(&mut self.control).context("the old home does not answer")?;
        limit(&self.socket, patience)?;
        let (root, others) = family.split_first().context("no process comes")?;
        let network =
            address.map(Network::enter_new).transpose().context("giving it its address")?.map(Arc::new);
        let mut tasks = NewTasks(make_root(root.pid, told)?);
        let ahead_ns = (told.0 as i64).saturating_sub(clocks_ns().0 as i64);
        others.iter().try_for_each(|one| tasks.0.fork(one.pid, one.ppid))?;

        let (sink, inbound) = (Sink::default(), Arc::<Inbound>::default());
        let link = Link::accept(link, Arc::clone(config), PATIENCE, Box::new(sink.clone()))?;
        for socket in page_streams {
            inbound.add(TlsStream::accept(socket, Arc::clone(config))?)?;
        }
        let arrivals = Arrivals::start(ImageReader::new(link.clone(), sink.queue, EPOCH, patience))?;
        let mut memory = Ahead::new(Arc::clone(&inbound), false);
        self.place_rounds(&arrivals, &link, &mut memory, &mut tasks)?;
        link.close();
        inbound.end("the rounds are over");

        let copied = scratch::tree::receive(&self.terms.scratch, &mut self.control)?;
        let mut stream = StreamReader::new(&mut self.control).context("receiving the image")?;
        let mut images = stream.states().context("receiving the states")?;
        fit_files(&mut images, &self.terms.scratch).map_err(anyhow::Error::msg)?;
        let prefills = family.iter().filter_map(|one| Some((one.pid, memory.take(one.pid)?))).collect();
        await_one_thread()?;
        let renumbered = numbers(&images[0], copied);
        let restored = rebuild(&mut images, &mut stream, (tasks.0, prefills), &renumbered)?;
        self.connections = network
            .map(|network| job_address::Arrival::build(&network, &restored.pids(), &images))
            .transpose()?;
        // The clocks here are behind by the time that the opening has taken.
        machine::process::await_clock(images[0].misc.clocks_ns.0, || {
            clocks_ns().0.saturating_add_signed(ahead_ns)
        });
        Ok(restored)
    }

    /// Places memory until the job is frozen, and its last round has come.
    fn place_rounds(
        &self,
        arrivals: &Arrivals,
        link: &Link,
        memory: &mut Ahead,
        tasks: &mut NewTasks,
    ) -> anyhow::Result<()> {
        loop {
            let arrival = arrivals.next(LOOK_EVERY);
            ensure!(!memory.pages.inbound.intake.is_full(), NO_ROOM);
            match arrival.context("receiving memory")? {
                Arrival::Of(pid, told) => memory.place(tasks, pid, told).context("placing memory ahead")?,
                Arrival::Whole(Piece::Sync(round)) => {
                    memory.pages.sync(round)?;
                    // A round may take long, and the link tells if the old home falls silent.
                    while let Err(error) = memory.pages.await_all(PATIENCE) {
                        if link.silence() > PATIENCE
                            || memory.pages.inbound.is_through(round, PAGE_STREAMS).is_err()
                        {
                            return Err(error.into());
                        }
                    }
                    for (pid, prefill) in &memory.prefills {
                        prefill.lock().drop_stale(tasks.0.beside(*pid, &[])?).context("dropping pages")?;
                    }
                    memory.pages.tell_placed(link, EPOCH)?;
                }
                Arrival::Image(_) => return Ok(()),
                Arrival::Nothing => ensure!(!has_hung_up(&self.socket), "the old home has kept it"),
                Arrival::Whole(_) => {}
            }
        }
    }

    /// Lets the job run if its offer can be taken.
    fn commit(&mut self, restored: Restored) -> anyhow::Result<i32> {
        let _: io::Result<Word> = hear(&mut self.control);
        let mut event = if has_hung_up(&self.daemon) { NewEvent::CalledOff } else { NewEvent::Heard };
        let (mut machine, mut restored, mut root) = (NewHome::default(), Some(restored), 0);
        while machine != NewHome::Over {
            for action in machine.step(event) {
                match action {
                    NewAction::Take => {
                        event = NewEvent::Renamed { is_taken: rename_offer(&self.terms.folder, TAKEN) }
                    }
                    NewAction::Release => {
                        // A launcher that is the parent reads this before it can hear of the job's end.
                        let _ = writeln!(io::stdout().lock(), "{RUNS}");
                        self.connections.take().map(job_address::Arrival::open).transpose()?;
                        root = restored.take().context("it runs already")?.release()?;
                    }
                    NewAction::TellRuns => {
                        let _ = (tell(self.control.get_mut(), &Word::Runs), writeln!(self.daemon, "{RUNS}"));
                    }
                    NewAction::Discard => {
                        bail!("its offer cannot be taken in {}", self.terms.folder.display())
                    }
                }
            }
        }
        // The offer may have been taken without the word of it.
        while let Ok(word) = hear(&mut self.control) {
            if let Word::Signals(signals) = word {
                signals.into_iter().for_each(|(pid, signal)| _ = linux::wait::kill(pid, signal));
                break;
            }
        }
        Ok(root)
    }
}

/// Waits for the end of the threads that have served the rounds. The job may need their TIDs.
fn await_one_thread() -> anyhow::Result<()> {
    let begun = Instant::now();
    while linux::proc::thread_count(std::process::id() as i32) > 1 {
        ensure!(begun.elapsed() < PATIENCE, "the old home does not close the link");
        std::thread::sleep(Duration::from_micros(50));
    }
    Ok(())
}

/// The tasks that are to become the job's processes. They open mapped files by their paths.
struct NewTasks(ahead::Tasks);

struct ByPath;

impl FileSource for ByPath {}

impl Tasks for NewTasks {
    fn has_ended(&self, _: i32) -> Result<bool, MoveError> {
        Ok(false)
    }

    fn in_stub(&mut self, pid: i32, vmas: &[Vma], act: &mut Act<'_>) -> Result<(), MoveError> {
        self.0.beside(pid, vmas).and_then(|task| act(task, &mut ByPath)).map_err(MoveError::failed)
    }

    fn parent(&self, pid: i32) -> Option<i32> {
        self.0.made().into_iter().find(|(own, parent)| *own == pid && *parent != 0).map(|(_, parent)| parent)
    }

    fn refork(&mut self, pid: i32, parent: i32, _: &[Vma]) -> Result<bool, MoveError> {
        if self.0.made().iter().any(|(_, above)| *above == pid) {
            return Ok(false);
        }
        self.0.remove(pid).and_then(|()| self.0.fork(pid, parent)).map(|()| true).map_err(MoveError::failed)
    }
}
