//! A run that is the copy of a service. Beside the run, tasks keep its lease and check its health.

use super::checkpoints::Checkpoints;
use super::files::Scratch;
use super::gpus::CheckGroup;
use super::health::{self, Demand, Failure};
use super::lease::Lease;
use super::place::Place;
use super::run::{Refusal, Run};
use super::spawn::GO;
use super::{Launcher, Message, program};
use crate::link::{Cause, CopyOrder, CopyState, Duty, End, Part, RunReport, Serial, ToDaemon, Work};
use api::quantity;
use linux::sock_diag::{self, InetSocket};
use nix::sched::{CloneFlags, setns, unshare};
use queue_api::Text;
use queue_api::services::{Check, Health};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::rc::Rc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep, sleep_until};

/// The pause between two checks, and between two looks while something is awaited.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_millis(40);
/// After so many failed checks in a row a copy gets no requests, and after so long it is ended.
const FAILURES: u32 = 2;
const FAILING_LIMIT: Duration = Duration::from_secs(15);
/// How long a copy has to run before a check counts that does not ask the copy itself.
const LEAST_LIFE: Duration = Duration::from_millis(500);
/// The states of TCP sockets, as bits. Those that are open are all but `TIME_WAIT`, `CLOSE` and `LISTEN`.
const ESTABLISHED: u32 = 1 << 1;
const LISTENING: u32 = 1 << 10;
const OPEN: u32 = !(1 << 6 | 1 << 7 | LISTENING);
/// How long the proxies take to hear that a copy leaves, and how long its connections may take to end before a move and before its
/// end. Only [transfers](crate::transfers) get more time.
const NOTICE: Duration = Duration::from_millis(300);
const BEFORE_MOVE: Duration = Duration::from_secs(3);
const BEFORE_END: Duration = Duration::from_secs(10);
/// Longer than any move or end.
const FOR_GOOD: Duration = Duration::from_hours(24);

pub struct Copy {
    launcher: Rc<Launcher>,
    serial: Serial,
    duty: Rc<Duty>,
    endpoint: SocketAddr,
    checkpoints: Option<Checkpoints>,
    lease: Lease,
    /// See [`CopyOrder::Hurry`].
    must_hurry: Cell<bool>,
    /// Since when its program runs here.
    begun: Cell<Option<Instant>>,
    /// It gets no requests and no checks until then.
    away_until: Cell<Instant>,
    /// Why it has to end.
    verdict: RefCell<Option<String>>,
    /// The daemon that waits for its end. See [`crate::link::Caller::Replace`].
    evacuator: RefCell<Option<UnixStream>>,
}

/// Has this thread do `work` in the network namespace that `enter` gives it.
fn in_network<T>(
    enter: impl FnOnce() -> io::Result<()>,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let usual = File::open("/proc/thread-self/ns/net")?;
    enter()?;
    let done = work();
    setns(usual, CloneFlags::CLONE_NEWNET).expect("a thread that has left a namespace may enter it again");
    done
}

impl Copy {
    pub fn new(launcher: &Rc<Launcher>, part: &Part, duty: Duty) -> Rc<Copy> {
        let ip = duty.service.address.or(part.placement.address).unwrap_or(Ipv4Addr::LOCALHOST.into());
        let duty = Rc::new(duty);
        let copy = Rc::new(Copy {
            launcher: Rc::clone(launcher),
            serial: part.serial,
            endpoint: SocketAddr::new(ip, duty.port),
            checkpoints: Checkpoints::of(&duty),
            lease: Lease::new(duty.claim.clone()),
            duty: Rc::clone(&duty),
            must_hurry: Cell::new(false),
            begun: Cell::new(None),
            away_until: Cell::new(Instant::now()),
            verdict: RefCell::default(),
            evacuator: RefCell::default(),
        });
        launcher
            .runs
            .borrow_mut()
            .entry(part.serial)
            .and_modify(|slot| slot.copy = Some((duty, Rc::downgrade(&copy))));
        copy
    }

    pub fn obey(&self, order: CopyOrder) {
        match order {
            CopyOrder::Lease(claim) => self.lease.set_claim(claim),
            CopyOrder::Hurry => self.must_hurry.set(true),
        }
    }

    pub fn is_frozen(&self) -> bool {
        self.lease.is_frozen()
    }

    /// Notes that its program runs, on this node or as a guest.
    pub fn note_begun(&self) {
        self.begun.set(Some(Instant::now()));
    }

    pub fn port(&self) -> u16 {
        self.duty.port
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.duty.service.address
    }

    /// The variables of its program and of its checks.
    pub fn variables(&self) -> Vec<Text> {
        let Duty { service, number, port, .. } = &*self.duty;
        let told = [
            format!("PORT={port}"),
            format!("MOS_ADDRESS={}", self.endpoint.ip()),
            format!("MOS_SERVICE={}", service.name),
            format!("MOS_COPY={number}"),
        ];
        told.map(Text::from).into_iter().chain(self.checkpoints.iter().map(Checkpoints::variable)).collect()
    }

    /// Follows the copy's run to its end.
    pub async fn attend(self: Rc<Self>, run: impl Future<Output = End>) -> End {
        let beside = async {
            tokio::join!(self.lease.keep(&self.launcher, self.serial), self.check());
            std::future::pending().await
        };
        tokio::select! { end = run => end, never = beside => never }
    }

    fn cut_off(&self) -> String {
        format!("too few nodes have agreed that it runs on {}", self.launcher.node)
    }

    /// Waits until the copy may run here.
    pub async fn await_lease(&self) -> Result<(), String> {
        self.lease.await_first().await.then_some(()).ok_or_else(|| self.cut_off())
    }

    /// Starts the copy, and follows it to its end.
    pub async fn start(
        self: Rc<Self>,
        part: Part,
        work: Rc<Work>,
        mut messages: UnboundedReceiver<Message>,
    ) -> End {
        let unfit = async |why: String| self.launcher.refuse(why).await;
        let prepare = async {
            self.await_lease().await?;
            if self.address().is_none() {
                // Otherwise another program would pass the checks, and get the requests.
                TcpListener::bind(self.endpoint)
                    .map_err(|error| format!("port {}: {error}", self.duty.port))?;
            }
            match &self.checkpoints {
                Some(checkpoints) => checkpoints.prepare(&work, self.duty.goes_on).await,
                None => Ok(false),
            }
        };
        let mut early = Default::default();
        let stop = super::run::await_stop(&mut messages, &mut early);
        let goes_on = tokio::select! { prepared = prepare => prepared, () = stop => return End { cause: Cause::Stopped, ..End::default() } };
        let scratch = Scratch::new(part.placement.number);
        let made = goes_on.and_then(|goes_on| {
            let run = Run::new(Rc::clone(&self.launcher), part, work, scratch, Some(Rc::clone(&self)));
            run.and_then(|run| self.spawn(run, goes_on)).map_err(|error| error.to_string())
        });
        let run = match made {
            Ok(run) => run,
            Err(why) => return unfit(why).await,
        };
        if let (Some(ip), Some(child)) = (self.address(), &run.child)
            && child.reach_gate().await
        {
            let request = ToDaemon::Address(child.pid, ip, run.part.placement.restarts > 0);
            if let Err(why) = self.launcher.ask_daemon(child.pid, request).await {
                run.finish().await;
                return unfit(why).await;
            }
            child.signal(GO as i32);
        }
        run.follow(messages, early).await
    }

    fn spawn(&self, mut run: Run, goes_on: bool) -> Result<Run, Refusal> {
        let start = || program::start(&self.launcher, &run.place, &run.part, Some(self), true);
        let child = match &self.checkpoints {
            Some(checkpoints) if goes_on => checkpoints.restore(&run.place)?,
            _ if self.address().is_some() => in_network(|| Ok(unshare(CloneFlags::CLONE_NEWNET)?), start)?,
            _ => start()?,
        };
        run.set_child(child);
        Ok(run)
    }

    /// Notes that the copy has come from another home, below this process.
    pub fn arrive(&self, pid: i32) {
        self.address().map(|ip| self.launcher.tell_daemon(ToDaemon::Address(pid, ip, true)));
    }

    fn is_away(&self) -> bool {
        Instant::now() < self.away_until.get()
    }

    fn report(&self, health: Health, runnable: f64) {
        let state = CopyState { health, runnable, has_claim: self.lease.is_needed() };
        self.launcher.report(self.serial, RunReport::Health(state));
    }

    /// Does something in the copy's network namespace.
    fn in_its_network<T: Default>(&self, look: impl FnOnce() -> T) -> T {
        let Some(place) = self.launcher.place_of(self.serial).filter(|_| self.address().is_some()) else {
            return look();
        };
        let enter = || {
            let pid = place.group.members().pop().ok_or(io::ErrorKind::NotFound)?;
            Ok(setns(File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?)
        };
        in_network(enter, || Ok(look())).unwrap_or_default()
    }

    /// The sockets at its port that are in one of these states.
    fn sockets(&self, states: u32) -> Vec<InetSocket> {
        let mut all = self.in_its_network(|| sock_diag::tcp_sockets(states).unwrap_or_default());
        all.retain(|socket| socket.local().port() == self.duty.port);
        all
    }

    /// The cookies of the connections that it has accepted, and whose clients are still there.
    fn clients(&self) -> BTreeSet<u64> {
        self.sockets(ESTABLISHED).iter().filter(|socket| socket.ino != 0).map(InetSocket::cookie).collect()
    }

    /// Fails if another user's program listens at its port. That would pass the check, and get the requests.
    fn check_listeners(&self, place: &Place) -> Result<(), Failure> {
        let is_held = |socket: &InetSocket| {
            let name = format!("socket:[{}]", socket.ino);
            let holds = |pid: i32| {
                linux::proc::fds(pid).iter().any(|fd| {
                    linux::proc::link(pid, &format!("fd/{fd}")).is_ok_and(|to| to == name.as_bytes())
                })
            };
            place.processes().into_iter().any(holds)
        };
        let is_foreign = |socket: &InetSocket| {
            let ip = socket.local().ip();
            (ip.is_unspecified() || ip == self.endpoint.ip())
                && ![0, place.work.owner.uid].contains(&socket.uid)
                && !is_held(socket)
        };
        match self.sockets(LISTENING).iter().any(is_foreign) {
            true => Err(Failure::Wrong(format!("another user's program listens at port {}", self.duty.port))),
            false => Ok(()),
        }
    }

    async fn check(&self) {
        let (mut health, mut failures, mut passed) = (Health::Starting, 0, None);
        let (mut demand, mut told) = (Demand::default(), Instant::now());
        let mut check_group = CheckGroup::default();
        // The clients that it has had when it has stopped answering in time, and since when.
        let mut slow: Option<(BTreeSet<u64>, Instant)> = None;
        loop {
            let is_out = || self.is_away() || self.is_frozen();
            let (Some(begun), Some(place), false) =
                (self.begun.get(), self.launcher.place_of(self.serial), is_out())
            else {
                if self.is_away() {
                    // The server has heard that it leaves.
                    health = Health::Leaving;
                } else if self.is_frozen()
                    && std::mem::replace(&mut health, Health::Failing) != Health::Failing
                {
                    self.report(health, 0.0);
                }
                passed = passed.map(|_| Instant::now());
                sleep(SOON).await;
                continue;
            };
            let check = &self.duty.service.check;
            if matches!(check, Check::None | Check::Command(_)) && begun.elapsed() < LEAST_LIFE {
                drop(place);
                sleep_until(begun + LEAST_LIFE).await;
                continue;
            }
            let group = check_group.confined(check, &self.launcher.groups, &self.launcher.gpus());
            let outcome = health::check(check, self.endpoint, &place.work, &self.variables(), group).await;
            let outcome = outcome.and_then(|()| self.check_listeners(&place));
            let (before, runnable) = (health, demand.runnable(&place.group.members()));
            drop(place);
            match (&outcome, &mut slow) {
                (Err(Failure::Slow), Some((clients, _))) => *clients = &*clients & &self.clients(),
                (Err(Failure::Slow), None) => slow = Some((self.clients(), Instant::now())),
                _ => slow = None,
            }
            let is_at_work = |(clients, since): &(BTreeSet<u64>, Instant)| {
                !clients.is_empty() && since.elapsed() < self.launcher.settings.transfer_limit
            };
            match outcome {
                _ if is_out() => continue,
                Ok(()) => (health, failures, passed) = (Health::Healthy, 0, Some(Instant::now())),
                Err(_) if passed.is_some() && slow.as_ref().is_some_and(is_at_work) => {
                    (health, failures, passed) = (Health::Busy, 0, Some(Instant::now()))
                }
                Err(why) => {
                    failures += 1;
                    health = if passed.is_some() && failures >= FAILURES { Health::Failing } else { health };
                    let limit =
                        passed.map_or(Duration::from_millis(self.duty.service.start_ms), |_| FAILING_LIMIT);
                    if passed.unwrap_or(begun).elapsed() > limit {
                        let limit = quantity::millis(limit.as_millis() as f64);
                        self.verdict.replace(Some(format!("it has failed its checks for {limit}: {why}")));
                    }
                }
            }
            if health != before || told.elapsed() >= CHECK_EVERY {
                self.report(health, runnable);
                told = Instant::now();
            }
            let next = Instant::now()
                + if passed.is_none() { (begun.elapsed() / 8).clamp(SOON, CHECK_EVERY) } else { CHECK_EVERY };
            while Instant::now() < next && !is_out() {
                sleep_until(next.min(Instant::now() + NOTICE / 2)).await;
            }
        }
    }

    /// Why the copy has to end, if it has.
    pub fn verdict(&self) -> Option<String> {
        self.verdict.take()
    }

    /// Tells the proxies to send the copy no more requests, and waits for the end of its connections: up to `limit`, and longer for
    /// transfers. While it waits for those, it takes the requests that no other copy can.
    async fn withdraw(&self, limit: Duration) {
        let deadline = Instant::now() + self.launcher.settings.transfer_limit;
        self.away_until.set(deadline + FOR_GOOD);
        // A socket without a descriptor waits to be accepted, or the copy has closed it.
        let has_connections = || {
            self.sockets(OPEN)
                .iter()
                .any(|socket| socket.ino != 0 || socket.state == 1 || socket.outgoing > 1)
        };
        let transfers = || match Instant::now() < deadline && !self.must_hurry.get() && !self.is_frozen() {
            true => self.in_its_network(|| crate::transfers::under_way(|at| at.port() == self.duty.port)),
            false => BTreeSet::new(),
        };
        loop {
            let begun = Instant::now();
            self.report(Health::Leaving, 0.0);
            sleep(NOTICE).await;
            while has_connections() && begun.elapsed() < limit {
                sleep(SOON).await;
            }
            let mut awaited = transfers();
            if awaited.is_empty() {
                return;
            }
            tracing::info!(
                service = self.duty.service.name,
                transfers = awaited.len(),
                "a copy waits for its transfers"
            );
            while !awaited.is_empty() {
                self.report(Health::Busy, 0.0);
                sleep(NOTICE).await;
                awaited = &awaited & &transfers();
            }
        }
    }

    pub async fn prepare_end(&self) {
        self.withdraw(BEFORE_END).await;
    }

    /// Readies the copy for another home. Only one with an address takes connections along.
    pub async fn prepare_move(&self) -> Result<(), String> {
        if self.address().is_none() {
            self.withdraw(BEFORE_MOVE).await;
        }
        if self.is_frozen() { Err(self.cut_off()) } else { Ok(()) }
    }

    /// Lets the copy get requests again if it `stays`. Otherwise its processes here are about to be killed, unless the daemon has died.
    pub fn end_move(&self, stays: bool) {
        self.away_until.set(Instant::now() + if stays { Duration::ZERO } else { BEFORE_MOVE });
    }

    pub fn ask_for_replacement(&self, daemon: UnixStream) {
        self.evacuator.replace(Some(daemon));
        self.launcher.report(self.serial, RunReport::Unwanted);
    }

    /// Tells the daemon that the copy is not replaced.
    pub fn stay(&self) {
        self.evacuator.take();
    }

    /// The checkpoints from which it is to go on elsewhere, as it cannot move.
    pub fn checkpoints_for_replacement(&self) -> Option<&Checkpoints> {
        self.checkpoints.as_ref().filter(|_| self.evacuator.borrow().is_some())
    }

    pub async fn save_if_due(&self, run: &Run) {
        if let Some(checkpoints) = &self.checkpoints {
            checkpoints.save_if_due(run).await;
        }
    }
}
