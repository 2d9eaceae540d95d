//! Starts shepherds, talks to them, and finds them again after a restart of the daemon.
//!
//! A shepherd listens on a socket in the runtime directory, `home-PID.sock` or `host-TOKEN.sock`, and the daemon
//! connects to it. A shepherd outlives the daemon. The daemon learns of a shepherd's end by the end of the connection.

mod guest;

pub use self::guest::Guest;
use super::Daemon;
use super::admission::Announced;
use super::checkpoints;
use super::guest_priority;
use super::jobs::Took;
use super::jobs::effort::Counts;
use super::moves;

use super::rescue;
use super::state::{InFlight, State};
use api::{JobSpec, MAX_LINE};
use linux::fd::pidfd_open;
use migration::fork_server::ForkServer;
use migration::home::notice::FileId;
use migration::home::record;
use migration::host::SESSION_FD;
use migration::messages::control::{Fate, HomeEvent, HomeOrder, HostEvent, HostOrder};
use migration::transport::page_streams;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, posix_spawn};
use nix::sys::signal::SigSet;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use setup::config::Config;
use std::ffi::CString;
use std::fs;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

/// How long a new shepherd that lives may take to listen. On a busy machine, that takes seconds.
const START_LIMIT: Duration = Duration::from_secs(60);
/// The most orders that may wait for one shepherd.
const ORDERS: usize = 16;

/// The daemon's connection to a home shepherd.
#[derive(Debug, Clone)]
pub struct HomeShepherd {
    orders: mpsc::Sender<HomeOrder>,
    /// The shepherd has outlived an upgrade. It serves its guests and brings them home, but no new host speaks its version.
    pub is_outdated: bool,
}

/// Whether a process calls itself a home shepherd. Anybody can, so no right follows from it.
pub fn is_of_a_home(pid: i32) -> bool {
    let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).skip(1).take(2).eq([&b"shepherd"[..], b"home"])
}

/// The memory of a guest that has gone home, or a vacant house. A host shepherd retains it.
#[derive(Debug)]
pub struct KeptMemory {
    pub bytes: u64,
    orders: mpsc::Sender<HostOrder>,
}

impl KeptMemory {
    /// Lets the shepherd free the memory, which is wanted for something else.
    pub fn give_back(self) {
        // A shepherd that does not hear this checks by itself how much memory is left.
        let _ = self.orders.try_send(HostOrder::GiveBack);
    }
}

/// The folder of the control sockets.
pub fn folder(config: &Config) -> PathBuf {
    config.run_dir.join("shepherds")
}

/// The control socket of the home shepherd of a process.
pub fn home_socket(config: &Config, pid: i32) -> PathBuf {
    folder(config).join(format!("home-{pid}.sock"))
}

/// The control socket of the host shepherd of a session.
pub fn host_socket(config: &Config, token: &str) -> PathBuf {
    folder(config).join(format!("host-{token}.sock"))
}

impl HomeShepherd {
    /// Hands an order to the shepherd. `false`: it takes none.
    pub fn order(&self, order: HomeOrder) -> bool {
        self.orders.try_send(order).is_ok()
    }

    /// Tells the shepherd of a process what its job and this node's settings want.
    pub fn instruct(&self, state: &State, pid: i32) {
        let spec = spec_of(state, pid);
        let usual = checkpoints::patience(spec.and_then(|spec| spec.checkpoints.as_ref()), state.patience);
        let ms = spec.and_then(|spec| spec.patience_ms).unwrap_or(usual.as_millis() as u64);
        let (write_lag_ms, first) = (Some(state.write_lag.as_millis() as u64), state.first_of_job(pid));
        self.order(HomeOrder::Patience { ms, write_lag_ms, first });
        checkpoints::order_for(state, pid).into_iter().for_each(|order| _ = self.order(order));
    }

    /// Whether both stand for the same connection.
    pub fn is(&self, other: &HomeShepherd) -> bool {
        self.orders.same_channel(&other.orders)
    }
}

/// The fork server, since a shepherd was wanted.
static FORK_SERVER: Mutex<Option<ForkServer>> = Mutex::new(None);

/// Starts `migd shepherd …`. Returns a descriptor of the process, which becomes readable at its end.
fn start(
    role: &str,
    config: &Config,
    more: &[&str],
    control: &Path,
    session: Option<&TcpStream>,
) -> io::Result<OwnedFd> {
    let key = config.key.to_string_lossy();
    let control = control.to_string_lossy();
    let words = ["migd", "shepherd", role, "--name", &config.name, "--key", &key, "--control", &control];
    let words: Vec<&str> = words.iter().chain(more).copied().collect();
    let pid = match fork(&words, session) {
        Ok(pid) => pid,
        Err(error) => {
            tracing::warn!(%error, "no fork server: the shepherd is started as a program");
            spawn(&words, session)?
        }
    };
    tracing::debug!(%pid, role, "shepherd started");
    Ok(pidfd_open(pid)?)
}

/// Has the fork server make a shepherd.
fn fork(words: &[&str], session: Option<&TcpStream>) -> io::Result<i32> {
    let mut server = FORK_SERVER.lock();
    if let Some(Ok(pid)) = server.as_ref().map(|server| server.fork(words, session)) {
        return Ok(pid);
    }
    // No fork server has been started yet, or the last one had nothing to do and has ended.
    let (new, process) = ForkServer::start()?;
    reap(process.id() as i32)?;
    let pid = new.fork(words, session);
    *server = pid.is_ok().then_some(new);
    pid
}

/// Starts the program.
pub fn spawn(words: &[&str], session: Option<&TcpStream>) -> io::Result<i32> {
    let words: Vec<CString> = words.iter().map(|word| CString::new(*word)).collect::<Result<_, _>>()?;
    let environment: Vec<CString> = std::env::vars_os()
        .filter_map(|(name, value)| {
            let (name, value) = (name.into_encoded_bytes(), value.into_encoded_bytes());
            CString::new([name.as_slice(), b"=", value.as_slice()].concat()).ok()
        })
        .collect();
    let mut actions = PosixSpawnFileActions::init()?;
    if let Some(session) = session {
        // A descriptor that already has this number loses its close-on-exec flag (posix_spawn(3)).
        actions.add_dup2(session.as_raw_fd(), SESSION_FD)?;
    }
    let mut attributes = PosixSpawnAttr::init()?;
    attributes.set_sigmask(&SigSet::empty())?;
    attributes.set_flags(nix::spawn::PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK)?;
    let pid = posix_spawn(c"/proc/self/exe", &actions, &attributes, &words, &environment)?.as_raw();
    reap(pid)?;
    Ok(pid)
}

/// Has a thread wait for the end of a child, so that it never stays a zombie.
fn reap(pid: i32) -> io::Result<()> {
    let name = format!("reap-{pid}");
    let wait = move || match waitpid(Pid::from_raw(pid), None) {
        Ok(WaitStatus::Exited(_, 0)) => {}
        status => tracing::error!(%pid, ?status, "a shepherd ended badly"),
    };
    std::thread::Builder::new().name(name).stack_size(64 << 10).spawn(wait).map(drop)
}

/// Connects to a new shepherd as soon as it listens.
pub async fn connect(path: &Path, process: &OwnedFd) -> io::Result<UnixStream> {
    let started = Instant::now();
    let has_ended = || {
        let mut end = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
        poll(&mut end, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    };
    loop {
        let is_over = has_ended();
        match UnixStream::connect(path).await {
            Err(_) if is_over => return Err(io::Error::other("it ended at once")),
            Err(_) if started.elapsed() >= START_LIMIT => {
                return Err(io::Error::other(format!(
                    "it did not listen within {} s",
                    START_LIMIT.as_secs()
                )));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
            stream => return stream,
        }
    }
}

/// Makes sure that this process has a home shepherd.
pub async fn ensure_home(daemon: &Arc<Daemon>, pid: i32) -> io::Result<()> {
    let has_checkpoints = daemon.lock().jobs.checkpointed_with(pid).is_some();
    let _alone = if has_checkpoints { Some(daemon.starts_shepherd.lock().await) } else { None };
    if daemon.lock().homes.get(&pid).is_some_and(|shepherd| !shepherd.orders.is_closed()) {
        return Ok(());
    }
    let path = home_socket(&daemon.config, pid);
    let stream = match UnixStream::connect(&path).await {
        Ok(stream) => stream,
        Err(_) => {
            let record = record::path(&daemon.config.run_dir, pid);
            let stderr = stderr_of(&daemon.lock(), pid).map(|(dev, ino)| format!("{dev}:{ino}"));
            let (number, record) = (pid.to_string(), record.to_string_lossy());
            let mut more = vec!["--pid", &number, "--record", &record];
            more.extend(stderr.iter().flat_map(|stderr| ["--stderr", stderr]));
            more.extend(checkpoints::restarts(&daemon.lock(), pid).then_some("--restarts"));
            let process = start("home", &daemon.config, &more, &path, None)?;
            connect(&path, &process).await?
        }
    };
    attach_home(daemon, pid, stream);
    Ok(())
}

/// The wishes of the job whose subtree has the shepherd with this number. The subtree's first process may have ended.
pub fn spec_of(state: &State, root: i32) -> Option<&JobSpec> {
    let processes = &state.jobs.processes;
    let process = processes.get(&root).or_else(|| processes.values().find(|one| one.with == Some(root)))?;
    state.jobs.jobs.get(&process.kept.job).map(|job| &job.spec)
}

/// The standard error that the job of a process had when it was started.
pub fn stderr_of(state: &State, pid: i32) -> Option<FileId> {
    spec_of(state, pid)?.stderr
}

/// Starts the shepherd of an arriving guest, with the connection of its session.
pub fn start_host(
    daemon: &Arc<Daemon>,
    token: &str,
    session: &TcpStream,
    announced: Announced,
) -> io::Result<()> {
    let path = host_socket(&daemon.config, token);
    let (cache, bytes) = (daemon.config.state_dir.join("files"), daemon.config.file_cache_bytes.to_string());
    let more = ["--cache", &cache.to_string_lossy(), "--cache-bytes", &bytes];
    let process = start("host", &daemon.config, &more, &path, Some(session))?;
    let mut guest = Guest::with_bytes(announced.bytes);
    guest.at_home = Some((announced.pid, announced.home));
    daemon.lock().guests.insert(token.to_string(), guest);
    let (daemon, token) = (Arc::clone(daemon), token.to_string());
    tokio::spawn(async move {
        match connect(&path, &process).await {
            Ok(stream) => serve_host(&daemon, token, stream).await,
            Err(error) => {
                tracing::error!(%error, path = %path.display(), "the guest's shepherd does not listen");
                daemon.lock().guests.remove(&token);
            }
        }
    });
    Ok(())
}

/// Connects to every shepherd that an earlier daemon has left.
pub fn find_again(daemon: &Arc<Daemon>) {
    for (pid, why) in record::take_lost(&daemon.config.run_dir) {
        rescue::note_lost(&mut daemon.lock(), pid, &why);
    }
    let Ok(entries) = fs::read_dir(folder(&daemon.config)) else { return };
    for path in entries.flatten().map(|entry| entry.path()) {
        let Some(name) = path.file_name().and_then(|n| n.to_str()?.strip_suffix(".sock")) else { continue };
        let name = name.to_string();
        let daemon = Arc::clone(daemon);
        tokio::spawn(async move {
            let Ok(stream) = UnixStream::connect(&path).await else {
                // Nobody listens: the shepherd has died without cleaning up.
                let _ = fs::remove_file(&path);
                let _ = fs::remove_file(page_streams::arrivals::path(&path));
                if let Some(pid) = name.strip_prefix("home-").and_then(|pid| pid.parse().ok()) {
                    daemon.remember(pid);
                    rescue::rescue(daemon, pid).await;
                }
                return;
            };
            tracing::info!(shepherd = name, "found again");
            if let Some(pid) = name.strip_prefix("home-").and_then(|pid| pid.parse().ok()) {
                daemon.remember(pid);
                attach_home(&daemon, pid, stream);
            } else if let Some(token) = name.strip_prefix("host-") {
                daemon.lock().guests.insert(token.to_string(), Guest::with_bytes(0));
                serve_host(&daemon, token.to_string(), stream).await;
            }
        });
    }
}

async fn write_orders<T: Serialize>(
    mut writer: OwnedWriteHalf,
    mut orders: mpsc::Receiver<T>,
) -> io::Result<()> {
    while let Some(order) = orders.recv().await {
        let mut line = serde_json::to_vec(&order)?;
        line.push(b'\n');
        writer.write_all(&line).await?;
    }
    Ok(())
}

/// Reads the next event; `None`: the shepherd is gone. A line that is not understood is skipped.
async fn next_event<E: DeserializeOwned>(reader: &mut BufReader<OwnedReadHalf>) -> Option<E> {
    loop {
        let mut line = Vec::new();
        let read = (&mut *reader).take(MAX_LINE as u64).read_until(b'\n', &mut line).await;
        if !matches!(read, Ok(n) if n > 0) {
            return None;
        }
        match serde_json::from_slice(&line) {
            Ok(event) => return Some(event),
            Err(error) => tracing::warn!(%error, "a shepherd's event is not understood"),
        }
    }
}

/// Whether the process at the other end runs another file than this daemon.
fn runs_other_program(stream: &UnixStream) -> bool {
    let program =
        |pid: i32| fs::metadata(format!("/proc/{pid}/exe")).ok().map(|file| (file.dev(), file.ino()));
    let theirs = stream.peer_cred().ok().and_then(|peer| program(peer.pid()?));
    theirs.is_some() && theirs != program(std::process::id() as i32)
}

/// Serves the connection to the home shepherd of a process.
pub fn attach_home(daemon: &Arc<Daemon>, pid: i32, stream: UnixStream) {
    let is_outdated = runs_other_program(&stream);
    let (reader, writer) = stream.into_split();
    let (orders, to_write) = mpsc::channel(ORDERS);
    let ours = orders.clone();
    {
        let (mut state, shepherd) = (daemon.lock(), HomeShepherd { orders, is_outdated });
        shepherd.instruct(&state, pid);
        state.homes.insert(pid, shepherd);
    }
    tokio::spawn(write_orders(writer, to_write));
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        let mut reader = BufReader::new(reader);
        let mut said_good_bye = false;
        while let Some(event) = next_event::<HomeEvent>(&mut reader).await {
            said_good_bye |= matches!(event, HomeEvent::Gone { .. });
            home_event(&daemon, pid, event);
        }
        {
            let mut state = daemon.lock();
            if state.homes.get(&pid).is_some_and(|shepherd| shepherd.orders.same_channel(&ours)) {
                state.homes.remove(&pid);
            }
            // Dropping the sender tells the task that waits for a move of this shepherd that no outcome will come.
            let its = |flight: &&mut InFlight| {
                flight.shepherd.as_ref().is_some_and(|shepherd| shepherd.orders.same_channel(&ours))
            };
            for flight in state.migrations.values_mut().filter(its) {
                flight.outcome = None;
            }
        }
        if !said_good_bye {
            // The shepherd's standby listens by now, if it takes over.
            match UnixStream::connect(home_socket(&daemon.config, pid)).await {
                Ok(stream) => attach_home(&daemon, pid, stream),
                Err(_) => rescue::rescue(daemon, pid).await,
            }
        }
    });
}

/// Takes in the processes of a move that no look has found yet, so that it counts for them too.
fn adopt_members(daemon: &Daemon, pids: &[i32]) {
    for &pid in pids {
        let is_known = daemon.lock().jobs.knows(pid);
        if !is_known && let Some(stat) = super::processes::read(pid, daemon.units) {
            let jobs = &mut daemon.lock().jobs;
            if pids.contains(&stat.parent) && jobs.adopt(&daemon.config.name, &stat, stat.parent) {
                // The next look finds another name, and so reads its command line and owner.
                jobs.processes.entry(pid).and_modify(|process| process.comm.clear());
            }
        }
    }
}

fn home_event(daemon: &Arc<Daemon>, pid: i32, event: HomeEvent) {
    if let HomeEvent::Moved { pids, .. } = &event {
        adopt_members(daemon, pids);
    }
    let now = Instant::now();
    let mut state = daemon.lock();
    if matches!(event, HomeEvent::Moved { .. } | HomeEvent::Gone { .. }) {
        daemon.save_now.notify_one();
    }
    match event {
        HomeEvent::Ready => {}
        HomeEvent::Progress { id, phase, bytes, wire_bytes } => {
            if let Some(flight) = state.flight(id, pid) {
                flight.taken_up = true;
                flight.info.phase = phase;
                flight.info.bytes = bytes;
                flight.info.wire_bytes = wire_bytes;
            }
        }
        HomeEvent::Arrived { id } => {
            if let Some(flight) = state.flight(id, pid) {
                flight.arrived = true;
                flight.info.phase = "post-copy".into();
            }
        }
        HomeEvent::Moved { id, node, figures, pids } => {
            let (mut dry_run, mut took, mut outcome) = (false, None, None);
            let copying_ms = state.policy.copying_ms(figures.bytes);
            if let Some(flight) = state.flight(id, pid) {
                dry_run = flight.dry_run;
                let ms = |us: u64| us as f64 / 1000.0;
                let freeze_ms = ms(figures.freeze_us);
                let cost_ms = freeze_ms + copying_ms;
                took = Some(Took { freeze_ms, cost_ms });
                outcome = flight.outcome.take();
                flight.info.pids.clone_from(&pids);
            }
            if !dry_run {
                let state = &mut *state;
                if let Some(process) = state.jobs.processes.get(&pid).filter(|_| took.is_some()) {
                    let burden = state.jobs.burden(pid).unwrap_or_default();
                    state.policy.arrived(&process.node, &node, burden);
                }
                state.jobs.arrived_together(&daemon.config.name, pid, &pids, &node, took, now);
                if let Some(process) = state.jobs.processes.get_mut(&pid).filter(|_| pids.len() <= 1) {
                    process.wrote(&figures.round_list);
                }
            }
            if let Some(outcome) = outcome {
                let _ = outcome.send(Ok(figures));
            }
        }
        HomeEvent::MoveFailed { id, error, is_restless } => {
            let Some(flight) = state.flight(id, pid) else { return };
            flight.is_restless |= is_restless;
            if let Some(outcome) = flight.outcome.take() {
                let _ = outcome.send(Err(error));
            }
        }
        HomeEvent::Retreat { reason } => {
            tracing::info!(pid, reason, "comes home");
            let is_for_daemon = || daemon.config.socket.to_str().is_some_and(|path| reason.ends_with(path));
            if !(migration::syscalls::needs_home_socket(&reason)
                && !is_for_daemon()
                && state.jobs.becomes_client(pid))
            {
                for pid in state.jobs.together(pid) {
                    state.jobs.retreated(pid, &reason, now, super::processes::uptime_ms());
                }
            }
            drop(state);
            moves::retreat(daemon, pid);
        }
        HomeEvent::GuestStat {
            pid: guest,
            cpu_ms,
            rss_bytes,
            common_bytes,
            is_joined,
            state: letter,
            runnable,
            home_calls,
            home_bytes,
        } => {
            state.jobs.runs_with(guest, pid, now);
            if let Some(process) = state.jobs.processes.get_mut(&guest) {
                (process.rss_bytes, process.common_bytes) = (rss_bytes, common_bytes);
                (process.state, process.runnable, process.is_joined) = (letter, runnable, is_joined);
                process.used(cpu_ms, now);
                process.home_calls.away(now, cpu_ms, home_calls, home_bytes);
                // Several threads show in the CPU time only.
                let wants = f64::from(runnable.max(u32::from(letter == 'R')));
                let uses = process.cpu_pct / 100.0;
                process.wants(if uses > 1.0 { wants.max(uses.ceil()) } else { wants }, now);
            }
        }
        HomeEvent::CutOff { is_cut_off } => {
            let away = state.jobs.processes.values_mut().filter(|process| process.with == Some(pid));
            away.for_each(|process| process.is_cut_off = is_cut_off);
        }
        HomeEvent::Checkpointed { id, result } => {
            state.jobs.processes.entry(pid).and_modify(|process| process.checkpointed = now);
            if let Some(waiting) = id.and_then(|id| state.checkpoints.remove(&id)) {
                let _ = waiting.send(result);
            }
        }
        HomeEvent::Restarted { detail, stderr, replaced } => {
            rescue::note_restarted(&mut state, pid, &detail, stderr, &replaced)
        }
        HomeEvent::Used { cpu_ms } => state.jobs.used_away(pid, cpu_ms),
        HomeEvent::Effort { requests, calls, bytes, runnable, fed } => {
            let members = state.jobs.processes.values_mut().filter(|one| one.with == Some(pid));
            members.for_each(|one| one.is_fed |= fed.contains(&one.kept.pid));
            if let Some(first) = state.jobs.processes.get_mut(&pid).filter(|first| first.moving.is_none()) {
                first.effort.see(now, Counts { cpu_ms: first.away_ms, requests, calls, bytes }, runnable);
            }
        }
        HomeEvent::UsedElsewhere { times } => state.jobs.used_elsewhere(times),
        HomeEvent::Gone { how, detail } => {
            tracing::debug!(pid, ?how, detail, "the shepherd has done its work");
            match how {
                Fate::Lost => rescue::note_lost(&mut state, pid, &detail),
                Fate::Home => {
                    let home = daemon.config.name.clone();
                    let pids = state.jobs.together(pid);
                    state.jobs.arrived_together(&home, pid, &pids, &home, None, now);
                }
                Fate::Exited => {}
            }
        }
    }
}

async fn serve_host(daemon: &Arc<Daemon>, token: String, stream: UnixStream) {
    let (reader, writer) = stream.into_split();
    let (orders, to_write) = mpsc::channel(ORDERS);
    tokio::spawn(write_orders(writer, to_write));
    let mut reader = BufReader::new(reader);
    while let Some(event) = next_event::<HostEvent>(&mut reader).await {
        match event {
            HostEvent::Guest { home_pid, home, pid, uid, state, command, others } => {
                let user = tokio::task::spawn_blocking(move || super::sampler::user_name(uid)).await;
                let mut daemons = daemon.lock();
                // A guest that has left may have come back.
                let retained = daemons.kept.remove(&token).map_or(0, |kept| kept.bytes);
                let guest =
                    daemons.guests.entry(token.clone()).or_insert_with(|| Guest::with_bytes(retained));
                guest.at_home = Some((home_pid, home));
                guest.pid = pid;
                guest.know_others(others);
                (guest.uid, guest.state, guest.command) = (uid, state, command);
                guest.user = user.unwrap_or_else(|_| uid.to_string());
                drop(daemons);
                guest_priority::apply(daemon);
            }
            HostEvent::Left { bytes } => {
                let mut daemons = daemon.lock();
                daemons.guests.remove(&token);
                daemons.kept.insert(token.clone(), KeptMemory { bytes, orders: orders.clone() });
                drop(daemons);
                daemon.policy_now.notify_one();
            }
            HostEvent::Gone { detail } => tracing::debug!(token, detail, "the guest has gone"),
        }
    }
    let mut state = daemon.lock();
    state.guests.remove(&token);
    state.kept.remove(&token);
    drop(state);
    daemon.policy_now.notify_one();
}
