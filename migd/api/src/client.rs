//! The tools' side of the daemon's API: blocking, one connection, one request at a time.
//!
//! Some requests take minutes. If the daemon is silent for a while, the client asks it on another connection whether
//! it still works, so that no tool waits for a daemon that hangs.

use crate::{ApiError, DEFAULT_SOCKET, ErrorKind, MAX_LINE, Request, Response, SOCKET_ENV};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, UnixAddr, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The lock file in the runtime directory of a daemon. It stays there after the daemon has ended.
pub const LOCK_FILE: &str = "migd.lock";
/// How long a daemon may be silent before the client asks whether it still works, and how long it may take
/// to answer that.
const SILENCE: Duration = Duration::from_millis(4500);
/// How long the socket of a daemon that has run here may be missing before the daemon counts as stopped.
const RESTART: Duration = Duration::from_secs(2);

/// The socket to use: the one given, else the environment's, else [`DEFAULT_SOCKET`].
pub fn socket_path(given: Option<&Path>) -> PathBuf {
    match (given, std::env::var_os(SOCKET_ENV)) {
        (Some(path), _) => path.to_path_buf(),
        (None, Some(path)) if !path.is_empty() => PathBuf::from(path),
        _ => PathBuf::from(DEFAULT_SOCKET),
    }
}

/// A connection to the local daemon.
#[derive(Debug)]
pub struct Client {
    reader: BufReader<UnixStream>,
    path: PathBuf,
    /// After this much silence, the client asks the daemon on another connection whether it still works.
    silence: Duration,
}

impl Client {
    /// Connects to the daemon at `socket` (see [`socket_path`]).
    pub fn connect(socket: Option<&Path>) -> Result<Client, ApiError> {
        Client::patient(socket_path(socket), SILENCE)
    }

    fn patient(path: PathBuf, silence: Duration) -> Result<Client, ApiError> {
        let until = Instant::now() + RESTART;
        let stream = loop {
            match dial(&path, silence) {
                Ok(stream) => break stream,
                // The daemon is perhaps being restarted. A user who starts a job at that moment should not notice.
                Err(error) if is_absence(&error) && has_run(&path) && Instant::now() < until => {
                    std::thread::sleep(Duration::from_millis(50));
                }
                Err(error) => return Err(no_daemon(&path, &error)),
            }
        };
        Ok(Client { reader: BufReader::new(stream), path, silence })
    }

    /// Sends a request and waits for its only answer. An error answer is an `Err`.
    pub fn call(&mut self, request: &Request) -> Result<Response, ApiError> {
        self.send(request)?;
        self.receive()
    }

    /// Sends a request and hands every line of the answer to `each` until that says `false`, or until the last
    /// line. The last line is anything but [`Response::Progress`], [`Response::Snapshot`],
    /// [`Response::Cluster`], [`Response::Event`] and [`Response::Decided`], and is returned.
    pub fn stream(
        &mut self,
        request: &Request,
        mut each: impl FnMut(&Response) -> bool,
    ) -> Result<Option<Response>, ApiError> {
        self.send(request)?;
        loop {
            let response = self.receive()?;
            match response {
                Response::Progress(_)
                | Response::Snapshot(_)
                | Response::Cluster(_)
                | Response::Event(_)
                | Response::Decided(_) => {
                    if !each(&response) {
                        return Ok(None);
                    }
                }
                last => return Ok(Some(last)),
            }
        }
    }

    fn send(&mut self, request: &Request) -> Result<(), ApiError> {
        let mut line = serde_json::to_vec(request).map_err(|error| self.lost(&error))?;
        line.push(b'\n');
        if line.len() > MAX_LINE {
            return Err(crate::error(
                ErrorKind::Usage,
                "the request is too long",
                format!("it has {} bytes, the limit is {MAX_LINE}", line.len()),
                "shorten the command line",
            ));
        }
        match self.reader.get_mut().write_all(&line) {
            Ok(()) => Ok(()),
            Err(error) if is_silence(&error) => Err(hangs(&self.path)),
            // The daemon has hung up, and may have said why.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => match self.receive() {
                Err(why) if why.kind != ErrorKind::Failed => Err(why),
                _ => Err(self.lost(&error)),
            },
            Err(error) => Err(self.lost(&error)),
        }
    }

    fn receive(&mut self) -> Result<Response, ApiError> {
        let mut line = Vec::new();
        loop {
            // The beginning of a line is kept if the daemon falls silent in the middle of it.
            let room = (MAX_LINE as u64 * 4).saturating_sub(line.len() as u64);
            match (&mut self.reader).take(room).read_until(b'\n', &mut line) {
                Ok(_) if line.ends_with(b"\n") => break,
                Ok(_) => return Err(self.lost(&"it closed the connection")),
                Err(error) if !is_silence(&error) => return Err(self.lost(&error)),
                Err(_) if is_there(&self.path, self.silence) => {}
                Err(_) => return Err(hangs(&self.path)),
            }
        }
        match serde_json::from_slice(&line) {
            Ok(Response::Error(error)) => Err(error),
            Ok(response) => Ok(response),
            Err(error) => Err(self.lost(&error)),
        }
    }

    fn lost(&self, why: &dyn std::fmt::Display) -> ApiError {
        crate::error(
            ErrorKind::Failed,
            format!("the daemon at {} did not answer", self.path.display()),
            why.to_string(),
            "see its log (`journalctl -u migd`), and try again",
        )
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.get_ref().as_fd()
    }
}

/// Connects. Each read, each write and the connecting itself give up after `limit`.
fn dial(path: &Path, limit: Duration) -> io::Result<UnixStream> {
    let flags = SockFlag::SOCK_CLOEXEC;
    let stream = UnixStream::from(socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?);
    let time = TimeVal::milliseconds(limit.as_millis() as i64);
    socket::setsockopt(&stream, sockopt::SendTimeout, &time)?;
    socket::setsockopt(&stream, sockopt::ReceiveTimeout, &time)?;
    // `connect` waits while the queue of the listening socket is full, for `limit` at most.
    socket::connect(stream.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(stream)
}

/// Whether the error means that nobody listens at the socket.
fn is_absence(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

/// Whether a daemon has had its socket here since the machine started.
fn has_run(path: &Path) -> bool {
    path.parent().is_some_and(|folder| folder.join(LOCK_FILE).exists())
}

/// Whether the error means that the time limit of a connection has passed.
fn is_silence(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Whether the daemon answers on a new connection.
fn is_there(path: &Path, limit: Duration) -> bool {
    let ask = || {
        let mut stream = dial(path, limit)?;
        let mut line = serde_json::to_vec(&Request::Hello)?;
        line.push(b'\n');
        stream.write_all(&line)?;
        stream.read_exact(&mut [0])
    };
    ask().is_ok()
}

fn hangs(path: &Path) -> ApiError {
    crate::error(
        ErrorKind::Failed,
        format!("the daemon at {} does not answer", path.display()),
        "it says nothing for seconds, on a new connection neither: it hangs, or the machine is very busy",
        "`systemctl restart migd` costs no job; `journalctl -u migd` has what it did last",
    )
}

fn no_daemon(path: &Path, error: &io::Error) -> ApiError {
    let (why, next) = match error.kind() {
        _ if is_silence(error) => return hangs(path),
        _ if is_absence(error) => (
            format!("no migd is running at {}", path.display()),
            "start one: `systemctl start migd`, or `migd` as root; or name its socket with --socket".into(),
        ),
        _ => (error.to_string(), format!("check the rights on {}", path.display())),
    };
    crate::error(ErrorKind::Failed, "the local daemon cannot be reached", why, next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    const SOON: Duration = Duration::from_millis(300);

    #[test]
    fn who_asks_while_the_daemon_is_restarted_is_answered() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("sock");
        std::fs::write(folder.path().join(LOCK_FILE), "").expect("written");
        let later = path.clone();
        let daemon = std::thread::spawn(move || {
            std::thread::sleep(SOON);
            let listener = UnixListener::bind(&later).expect("listens");
            listener.accept().expect("somebody comes")
        });
        Client::patient(path, SOON).expect("it was waited for");
        daemon.join().expect("it came");
    }

    #[test]
    fn nobody_waits_for_a_daemon_that_hangs() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("sock");
        let _listener = UnixListener::bind(&path).expect("listens");
        let mut client = Client::patient(path, SOON).expect("connects");
        let error = client.call(&Request::Snapshot).expect_err("silence");
        assert!(error.why.contains("hangs") && error.next.contains("restart migd"), "{error:?}");
    }

    #[test]
    fn an_answer_that_takes_long_is_waited_for() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("sock");
        let listener = UnixListener::bind(&path).expect("listens");
        let daemon = std::thread::spawn(move || {
            let greet = |stream: &mut UnixStream| stream.write_all(b"{\"response\":\"done\"}\n");
            let (mut first, _) = listener.accept().expect("a request");
            // The daemon answers the first connection only after the second one has asked whether it still works.
            let (mut second, _) = listener.accept().expect("a question");
            greet(&mut second).and_then(|()| greet(&mut first)).expect("answered");
            (first, second)
        });
        // The second question has this time too, which has to suffice on a busy machine.
        let mut client = Client::patient(path, Duration::from_secs(3)).expect("connects");
        std::assert_matches!(client.call(&Request::Bring), Ok(Response::Done));
        daemon.join().expect("answered");
    }

    #[test]
    fn why_it_was_turned_away_a_client_hears_though_it_came_too_late_to_ask() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("sock");
        let listener = UnixListener::bind(&path).expect("listens");
        let mut client = Client::patient(path, SOON).expect("connects");
        let (mut stream, _) = listener.accept().expect("accepted");
        let refused = ApiError { kind: ErrorKind::Refused, ..hangs(Path::new("x")) };
        let line = serde_json::to_string(&Response::Error(refused)).expect("encodes") + "\n";
        stream.write_all(line.as_bytes()).expect("written");
        drop(stream);
        assert_eq!(client.call(&Request::Snapshot).expect_err("refused").kind, ErrorKind::Refused);
    }
}
