//! Starts shepherds, and talks to them.
//!
//! A shepherd listens on a socket in the runtime directory, `home-PID.sock` or `host-TOKEN.sock`, and the daemon
//! connects to it. A shepherd outlives the daemon. The daemon learns of a shepherd's end by the end of the connection.

use api::MAX_LINE;
use linux::fd::{events_now, pidfd_open};
use linux::next_pid::unchosen;
use migration::fork_server::ForkServer;
use migration::host::SESSION_FD;
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, posix_spawn};
use nix::sys::signal::SigSet;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use setup::config::Config;
use std::ffi::CString;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use wire::page_streams;

/// How long a new shepherd that lives may take to listen. On a busy machine, that takes seconds.
const START_LIMIT: Duration = Duration::from_mins(1);
/// The most orders that may wait for one shepherd.
const ORDERS: usize = 16;

/// Whether a process calls itself a home shepherd. Anybody can, so no right follows from it.
pub fn is_of_a_home(pid: i32) -> bool {
    let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).skip(1).take(2).eq([&b"shepherd"[..], b"home"])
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

/// The fork server, since a shepherd was wanted.
static FORK_SERVER: Mutex<Option<ForkServer>> = Mutex::new(None);

/// Starts `migd shepherd …`. Returns a descriptor of the process, which becomes readable at its end.
pub fn start(
    role: &str,
    config: &Config,
    more: &[&str],
    control: &Path,
    session: Option<&TcpStream>,
) -> io::Result<OwnedFd> {
    let key = config.key.to_string_lossy();
    let control = control.to_string_lossy();
    let words = ["migd", "shepherd", role, "--name", &config.name, "--key", &key, "--control", &control];
    let shared =
        config.shared.iter().filter_map(|folder| folder.to_str()).flat_map(|folder| ["--shared", folder]);
    let words: Vec<&str> = words.iter().chain(more).copied().chain(shared).collect();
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
    let pid =
        unchosen(|| posix_spawn(c"/proc/self/exe", &actions, &attributes, &words, &environment))?.as_raw();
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
    unchosen(|| std::thread::Builder::new().name(name).stack_size(64 << 10).spawn(wait)).map(drop)
}

/// Connects to a new shepherd as soon as it listens.
pub async fn connect(path: &Path, process: &OwnedFd) -> io::Result<UnixStream> {
    let started = Instant::now();
    loop {
        let is_over = events_now(process.as_fd(), nix::libc::POLLIN as u16).is_ok_and(|events| events != 0);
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

/// The events of a shepherd.
pub struct EventReader(BufReader<OwnedReadHalf>);

/// Opens both directions of the connection to a shepherd.
pub fn talk<O: Serialize + Send + 'static>(stream: UnixStream) -> (mpsc::Sender<O>, EventReader) {
    let (reader, writer) = stream.into_split();
    let (orders, to_write) = mpsc::channel(ORDERS);
    tokio::spawn(write_orders(writer, to_write));
    (orders, EventReader(BufReader::new(reader)))
}

impl EventReader {
    /// Reads the next event; `None`: the shepherd is gone. A line that is not understood is skipped.
    pub async fn next<E: DeserializeOwned>(&mut self) -> Option<E> {
        loop {
            let mut line = Vec::new();
            let read = (&mut self.0).take(MAX_LINE as u64).read_until(b'\n', &mut line).await;
            if !matches!(read, Ok(n) if n > 0) {
                return None;
            }
            match serde_json::from_slice(&line) {
                Ok(event) => return Some(event),
                Err(error) => tracing::warn!(%error, "a shepherd's event is not understood"),
            }
        }
    }
}

/// The sockets that an earlier daemon has left, each with its name.
pub fn left_behind(config: &Config) -> Vec<(String, PathBuf)> {
    let paths = fs::read_dir(folder(config)).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter_map(|path| Some((path.file_name()?.to_str()?.strip_suffix(".sock")?.into(), path))).collect()
}

/// Connects to one of these. If nobody listens, the shepherd has died, and its sockets are removed.
pub async fn reconnect(name: &str, path: &Path) -> Option<UnixStream> {
    let stream = UnixStream::connect(path).await.ok();
    match stream {
        Some(_) => tracing::info!(shepherd = name, "found again"),
        None => _ = [path, &page_streams::arrivals::path(path)].map(fs::remove_file),
    }
    stream
}

/// The token of a session as text.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
