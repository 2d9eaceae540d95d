//! A run that is the copy of a service. Beside the run, tasks renew its lease, end it when that is over, and check its health.

use super::checkpoints::Checkpoints;
use super::files::Scratch;
use super::gpus::CheckGroup;
use super::health::{self, Demand};
use super::run::Run;
use super::spawn::GO;
use super::{Launcher, Message, program};
use crate::link::{Cause, Claim, Duty, End, Part, RunOrder, RunReport, Serial, ToDaemon, Work};
use api::quantity;
use loadsched::services::LEASE_MS;
use nix::sched::{CloneFlags, setns, unshare};
use queue_api::Text;
use queue_api::services::Health;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::rc::Rc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How often a lease is renewed, how long an answer may take, and how long a start waits for its lease.
const RENEW_EVERY: Duration = Duration::from_millis(600);
const RENEW_LIMIT: Duration = Duration::from_secs(1);
const LEASE_LIMIT: Duration = Duration::from_secs(15);
/// The pause between two checks, and between two looks while something is awaited.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_millis(40);
/// After so many failed checks in a row a copy gets no requests, and after so long it is ended.
const FAILURES: u32 = 2;
const FAILING_LIMIT: Duration = Duration::from_secs(15);
/// How long the proxies take to hear that a copy leaves, and how long its connections may take to end before a move and before its end.
const NOTICE: Duration = Duration::from_millis(300);
const BEFORE_MOVE: Duration = Duration::from_secs(3);
const BEFORE_END: Duration = Duration::from_secs(10);
/// Longer than any move or end.
const FOR_GOOD: Duration = Duration::from_hours(24);

/// The requests for leases that wait for the daemon's answer, by their numbers.
#[derive(Default)]
pub struct Leases {
    asked: Cell<u64>,
    waiting: RefCell<HashMap<u64, oneshot::Sender<bool>>>,
}

impl Leases {
    pub fn answer(&self, number: u64, is_granted: bool) {
        let _ = self.waiting.borrow_mut().remove(&number).map(|waiter| waiter.send(is_granted));
    }

    async fn ask(&self, launcher: &Launcher, claim: &Claim) -> bool {
        let ((tell, told), number) = (oneshot::channel(), self.asked.replace(self.asked.get() + 1));
        self.waiting.borrow_mut().retain(|_, waiter| !waiter.is_closed());
        self.waiting.borrow_mut().insert(number, tell);
        launcher.tell_daemon(ToDaemon::Lease(number, claim.clone()))
            && matches!(timeout(RENEW_LIMIT, told).await, Ok(Ok(true)))
    }
}

pub struct Copy {
    launcher: Rc<Launcher>,
    serial: Serial,
    duty: Duty,
    endpoint: SocketAddr,
    checkpoints: Option<Checkpoints>,
    /// The end of its lease, once it has had one.
    leased_until: Cell<Option<Instant>>,
    has_lapsed: Cell<bool>,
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
        Rc::new(Copy {
            launcher: Rc::clone(launcher),
            serial: part.serial,
            endpoint: SocketAddr::new(ip, duty.port),
            checkpoints: Checkpoints::of(&duty),
            duty,
            leased_until: Cell::new(None),
            has_lapsed: Cell::new(false),
            begun: Cell::new(None),
            away_until: Cell::new(Instant::now()),
            verdict: RefCell::default(),
            evacuator: RefCell::default(),
        })
    }

    pub fn port(&self) -> u16 {
        self.duty.port
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.duty.service.address
    }

    /// The variables of its program and of its checks.
    pub fn variables(&self) -> Vec<Text> {
        let Duty { service, number, port, .. } = &self.duty;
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
            tokio::join!(self.renew(), self.enforce_lease(), self.check());
            std::future::pending().await
        };
        let end = tokio::select! { end = run => end, never = beside => never };
        match self.has_lapsed.get() {
            true => End { cause: Cause::Lost, exit: None, note: Some(self.cut_off()), ..end },
            false => end,
        }
    }

    fn cut_off(&self) -> String {
        format!("too few nodes have agreed that it runs on {}", self.launcher.node)
    }

    async fn renew(&self) {
        let Some(claim) = &self.duty.claim else { return };
        loop {
            let asked = Instant::now();
            if self.launcher.leases.ask(&self.launcher, claim).await {
                self.leased_until.set(Some(asked + Duration::from_millis(LEASE_MS)));
            }
            sleep_until(asked + RENEW_EVERY / if self.leased_until.get().is_some() { 1 } else { 4 }).await;
        }
    }

    /// Kills the copy's processes from the end of its lease on, whatever its run is doing.
    async fn enforce_lease(&self) {
        while self.duty.claim.is_some() {
            self.has_lapsed
                .update(|has| has || self.leased_until.get().is_some_and(|until| until <= Instant::now()));
            if let Some(place) = self.launcher.place_of(self.serial).filter(|_| self.has_lapsed.get()) {
                place.group.empty().await;
            }
            sleep_until(
                self.leased_until.get().filter(|_| !self.has_lapsed.get()).unwrap_or(Instant::now() + SOON),
            )
            .await;
        }
    }

    /// Waits until the copy may run here.
    pub async fn await_lease(&self) -> Result<(), String> {
        let granted = async {
            while self.duty.claim.is_some() && self.leased_until.get().is_none() {
                sleep(SOON / 4).await;
            }
        };
        timeout(LEASE_LIMIT, granted).await.map_err(|_| self.cut_off())
    }

    /// Starts the copy, and follows it to its end.
    pub async fn start(
        self: Rc<Self>,
        part: Part,
        work: Rc<Work>,
        mut messages: UnboundedReceiver<Message>,
    ) -> End {
        let unfit = |why| End {
            cause: Cause::Unfit,
            note: Some(format!("{} could not start it: {why}", self.launcher.node)),
            ..End::default()
        };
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
        let stop = async {
            while !matches!(messages.recv().await, None | Some(Message::Order(RunOrder::Stop { .. }))) {}
        };
        let goes_on = tokio::select! { prepared = prepare => prepared, () = stop => return End { cause: Cause::Stopped, ..End::default() } };
        let scratch = Scratch::new(part.placement.number);
        let made = goes_on.and_then(|goes_on| {
            let run = Run::new(Rc::clone(&self.launcher), part, work, scratch, Some(Rc::clone(&self)));
            run.and_then(|run| self.spawn(run, goes_on)).map_err(|error| error.to_string())
        });
        let run = match made {
            Ok(run) => run,
            Err(why) => return unfit(why),
        };
        if let (Some(ip), Some(child)) = (self.address(), &run.child)
            && child.reach_gate().await
        {
            let request = ToDaemon::Address(child.pid, ip, run.part.placement.restarts > 0);
            if let Err(why) = self.launcher.ask_daemon(child.pid, request).await {
                run.finish().await;
                return unfit(why);
            }
            child.signal(GO as i32);
        }
        self.begun.set(Some(Instant::now()));
        run.follow(messages).await
    }

    fn spawn(&self, mut run: Run, goes_on: bool) -> io::Result<Run> {
        let start = || program::start(&self.launcher, &run.place, &run.part, Some(self));
        run.child = Some(match &self.checkpoints {
            Some(checkpoints) if goes_on => checkpoints.restore(&run.place)?,
            _ if self.address().is_some() => in_network(|| Ok(unshare(CloneFlags::CLONE_NEWNET)?), start)?,
            _ => start()?,
        });
        Ok(run)
    }

    /// Notes that the copy has come from another home, below this process.
    pub fn arrive(&self, pid: i32) {
        self.begun.set(Some(Instant::now()));
        self.address().map(|ip| self.launcher.tell_daemon(ToDaemon::Address(pid, ip, true)));
    }

    fn is_away(&self) -> bool {
        Instant::now() < self.away_until.get()
    }

    async fn check(&self) {
        let (mut health, mut failures, mut passed) = (Health::Starting, 0, None);
        let (mut demand, mut told) = (Demand::default(), Instant::now());
        let mut check_group = CheckGroup::default();
        loop {
            let (Some(begun), Some(place), false) =
                (self.begun.get(), self.launcher.place_of(self.serial), self.is_away())
            else {
                // The server has heard that it leaves.
                health = if self.is_away() { Health::Leaving } else { health };
                passed = passed.map(|_| Instant::now());
                sleep(SOON).await;
                continue;
            };
            let check = &self.duty.service.check;
            let group = check_group.confined(check, &self.launcher.groups, &self.launcher.gpus());
            let outcome = health::check(check, self.endpoint, &place.work, &self.variables(), group).await;
            let (before, runnable) = (health, demand.runnable(&place.group.members()));
            drop(place);
            match outcome {
                _ if self.is_away() => continue,
                Ok(()) => (health, failures, passed) = (Health::Healthy, 0, Some(Instant::now())),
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
                self.launcher.report(self.serial, RunReport::Health(health, runnable));
                told = Instant::now();
            }
            let next = Instant::now()
                + if passed.is_none() { (begun.elapsed() / 8).clamp(SOON, CHECK_EVERY) } else { CHECK_EVERY };
            while Instant::now() < next && !self.is_away() {
                sleep_until(next.min(Instant::now() + NOTICE / 2)).await;
            }
        }
    }

    /// Why the copy has to end, if it has.
    pub fn verdict(&self) -> Option<String> {
        self.verdict.take()
    }

    /// Has the proxies send the copy no more requests, and waits for the end of its connections.
    async fn withdraw(&self, limit: Duration) {
        /// All states of TCP but `TIME_WAIT`, `CLOSE` and `LISTEN`.
        const OPEN: u32 = !(1 << 6 | 1 << 7 | 1 << 10);
        let (begun, pids) =
            (Instant::now(), self.launcher.place_of(self.serial).map(|place| place.group.members()));
        self.away_until.set(begun + FOR_GOOD);
        self.launcher.report(self.serial, RunReport::Health(Health::Leaving, 0.0));
        let enter = || match pids.iter().flatten().next_back().filter(|_| self.address().is_some()) {
            Some(pid) => Ok(setns(File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?),
            None => Ok(()),
        };
        let has_connections = || {
            let all = in_network(enter, || Ok(linux::sock_diag::tcp_sockets(OPEN)?)).unwrap_or_default();
            // A socket without a descriptor waits to be accepted, or the copy has closed it.
            all.iter().any(|socket| {
                socket.local().port() == self.duty.port && (socket.ino != 0 || socket.state == 1)
            })
        };
        sleep(NOTICE).await;
        while has_connections() && begun.elapsed() < limit {
            sleep(SOON).await;
        }
    }

    pub async fn prepare_end(&self) {
        self.withdraw(BEFORE_END).await;
    }

    /// Readies the copy for another home. Only one with an address takes connections along.
    pub async fn prepare_move(&self) {
        if self.address().is_none() {
            self.withdraw(BEFORE_MOVE).await;
        }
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

    pub async fn save_if_due(&self, run: &Run) {
        if let Some(checkpoints) = &self.checkpoints {
            checkpoints.save_if_due(run).await;
        }
    }
}
