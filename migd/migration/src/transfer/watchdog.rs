//! Watchdog for post-copy on the way home ([`super::target::pull`]): if the home shepherd dies, threads that wait for
//! a page are killed instead of reading zeros.
//!
//! The kernel lets such threads go on with zeros as soon as no process has the userfaultfd open. The watchdog
//! is a process of its own that has it open too.

use checkpoint::inspect::tree;
use checkpoint::restore::missing::Witness;
use linux::kcmp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::local::{receive_files, send_files, wait_readable};

/// The name of the watchdog's process. It is not the daemon's name, so that the watchdog survives when all
/// processes of that name are killed.
const NAME: &std::ffi::CStr = c"mosguard";

/// How long killed processes may take to be gone.
const END_LIMIT: Duration = Duration::from_secs(5);

/// `migd shepherd guard`.
#[derive(Debug, Clone, clap::Args)]
pub struct GuardArgs {
    /// A process that may miss memory
    #[arg(long = "pid")]
    pids: Vec<i32>,
}

/// The shepherd's handle of a watchdog. When it is dropped, the watchdog ends, as it has nothing more to do.
pub struct Guard {
    child: Child,
    socket: Arc<UnixStream>,
}

impl Guard {
    /// Starts a watchdog for these processes.
    pub fn start(pids: &[i32]) -> io::Result<Guard> {
        let (socket, theirs) = UnixStream::pair()?;
        let child = Command::new("/proc/self/exe")
            .arg0(NAME.to_string_lossy().as_ref())
            .args(["shepherd", "guard"])
            .args(pids.iter().map(|pid| format!("--pid={pid}")))
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Guard { child, socket: Arc::new(socket) })
    }

    /// Returns the function that sends the watchdog a userfaultfd to keep open, and sends it again when that is over.
    pub fn witness(&self) -> Witness {
        let socket = Arc::clone(&self.socket);
        Box::new(move |uffd| {
            if let Err(error) = send_files(&socket, &[uffd]) {
                tracing::warn!(%error, "nobody sees to a process that misses memory if this shepherd is killed");
            }
        })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for the end of the shepherd, whose socket is standard input.
pub fn main(args: &GuardArgs) -> anyhow::Result<()> {
    let _ = nix::sys::prctl::set_name(NAME);
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut held = Vec::new();
    while wait_readable(&socket, None)? {
        match receive_files(&socket, 1) {
            Ok(files) => files.into_iter().for_each(|file| keep_or_close(&mut held, file)),
            Err(_) => break,
        }
    }
    if held.is_empty() {
        return Ok(());
    }
    tracing::error!(pids = ?args.pids, "their shepherd was killed before all of their memory had come: they are ended");
    end_with_children(&args.pids);
    Ok(())
}

/// Holds a file that comes for the first time, and lets go of one that comes for the second time.
fn keep_or_close(held: &mut Vec<OwnedFd>, file: OwnedFd) {
    let own = std::process::id() as i32;
    let same = |other: &OwnedFd| kcmp::same_file(own, file.as_raw_fd(), own, other.as_raw_fd()) == Ok(true);
    match held.iter().position(same) {
        Some(at) => drop(held.swap_remove(at)),
        None => held.push(file),
    }
}

/// Kills processes that lack memory, with their children, which lack the same, and waits until all are gone.
pub fn end_with_children(pids: &[i32]) {
    let all: Vec<i32> = pids.iter().flat_map(|&pid| tree::descendants(pid)).collect();
    for &pid in all.iter().rev() {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    let deadline = Instant::now() + END_LIMIT;
    while all.iter().any(|&pid| tree::lives(pid)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_twice_is_held_no_more() {
        let file = || OwnedFd::from(std::fs::File::open("/dev/null").expect("opens"));
        let (first, second) = (file(), file());
        let mut held = Vec::new();
        let copy = |file: &OwnedFd| file.try_clone().expect("a copy");
        keep_or_close(&mut held, copy(&first));
        keep_or_close(&mut held, copy(&second));
        assert_eq!(held.len(), 2);
        keep_or_close(&mut held, first);
        let (own, left) = (std::process::id() as i32, held[0].as_raw_fd());
        assert_eq!((held.len(), kcmp::same_file(own, left, own, second.as_raw_fd())), (1, Ok(true)));
    }
}
