//! The two ends of a change of home (docs/internals/homes.md): `migckpt hand-over` and `migckpt restore --take-over`.
//!
//! Both have the rights of the job's owner, so they must not have the cluster's key. The old home's daemon makes a key for this one
//! change, and the daemons give it to both ends, with [`CONNECTIONS`] connections between them:
//!
//! | connection | carries |
//! |---|---|
//! | the first | [`Opening`]; in the freeze the scratch files and the image; then the [`Word`]s of the commit |
//! | the second | the link of the rounds, as in a move |
//! | the others | the page streams |
//!
//! The image does not take the link, as a restore forks: the threads that serve the rounds have to be gone by then.
//!
//! Each end has its daemon at its standard input, which sends the connections and the [`Terms`]. The end answers in lines. A daemon
//! calls the change off by closing that socket.

mod address;
mod gpu_memory;
mod receiving;
mod sending;

use checkpoint::cli::handover::Carrier;
use checkpoint::image::codec::{read_framed as hear, write_framed as tell};
use cluster_key::ClusterKey;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use wire::link::{Channel, Credits, ImageQueue, LinkSink};
use wire::local;
use wire::page_streams::PAGE_STREAMS;
use wire::sandbox::ProcessIds;

/// The two ends, for `migckpt`.
pub const CARRIER: Carrier = Carrier {
    send: |pid| sending::run(pid).map_err(|error| format!("{error:#}")),
    join: address::join,
    receive: || receiving::run().map_err(|error| format!("{error:#}")),
};

/// The number of connections between the two ends.
pub const CONNECTIONS: usize = 2 + PAGE_STREAMS;

/// The old end's line when the job is frozen. Its daemon answers with a byte if the job has no ties.
pub const FROZEN: &str = "frozen";
/// The line of either end when the job runs at the new home. The old end adds for how long it has stood still, µs.
pub const RUNS: &str = "runs";

/// The beginning of the old end's reason if the connections have ended. The new home's daemon knows better.
pub const SILENT: &str = "the new home does not answer";

/// The beginning of that reason if the new home has refused the job. With any other one, no node would get the job.
pub const REFUSED: &str = "the new home refuses it: ";

/// How long an end waits for the other one.
const PATIENCE: Duration = Duration::from_secs(30);
/// The number of the move on the link, which has no other.
const EPOCH: u64 = 1;

/// The names of the file that decides ([`super::commit::offer`]): at first, and after a rename by the new home or the old one.
const OFFER: &str = "offer";
const TAKEN: &str = "taken";
const KEPT: &str = "kept";

/// The terms of a change, which both ends are told.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Terms {
    /// The text of the key of their connections.
    pub key: String,
    /// The folder of the offer, which lies in a shared one.
    pub folder: PathBuf,
    /// The folders that both nodes have from one server.
    pub shared: Vec<PathBuf>,
    /// The files and folders that go along with the job.
    pub scratch: Vec<PathBuf>,
    /// The port of a service's copy. Its listener goes along, as the proxies follow it.
    pub port: Option<u16>,
}

/// The first message of the old end.
#[derive(Debug, Serialize, Deserialize)]
struct Opening {
    /// The processes that get tasks ahead, parents first.
    family: Vec<ProcessIds>,
    /// Their clocks that count from boot, ns.
    clocks_ns: (u64, u64),
    /// The job's own address.
    address: Option<std::net::IpAddr>,
    /// How long each end waits for the other one from here on.
    patience: Duration,
}

/// A message behind the image.
#[derive(Debug, Serialize, Deserialize)]
enum Word {
    Offered,
    Runs,
    Refused(String),
    /// The signals that the originals have got in their freeze, each with its PID.
    Signals(Vec<(i32, i32)>),
}

/// The connections and terms that an end has from its daemon.
struct Briefing {
    daemon: UnixStream,
    connections: [TcpStream; CONNECTIONS],
    terms: Terms,
    key: ClusterKey,
}

impl Briefing {
    fn take() -> anyhow::Result<Briefing> {
        let daemon = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        daemon.set_nonblocking(false)?;
        let missing = || anyhow::anyhow!("its daemon has called the change off");
        local::wait_readable(&daemon, Some(PATIENCE))?;
        let files = local::receive_files(&daemon, CONNECTIONS)?;
        let connections =
            Vec::from_iter(files.into_iter().map(TcpStream::from)).try_into().map_err(|_| missing())?;
        let terms: Terms = local::receive(&daemon, Some(PATIENCE))?.ok_or_else(missing)?;
        daemon.set_read_timeout(None)?;
        let key = ClusterKey::of_text(Path::new("the key of the change"), terms.key.clone())?;
        Ok(Briefing { daemon, connections, terms, key })
    }
}

/// Takes the frames of the link.
#[derive(Clone, Default)]
struct Sink {
    queue: Arc<ImageQueue>,
    credits: Arc<Credits>,
}

impl LinkSink for Sink {
    fn frame(&mut self, channel: Channel, body: Vec<u8>) {
        match channel {
            Channel::Image => self.queue.push(body),
            Channel::Credit => self.credits.taken(&body),
            Channel::Placed => self.credits.placed(&body),
            Channel::Control | Channel::Home | Channel::Sockets | Channel::Alive => {}
        }
    }

    fn lost(&mut self, why: String) {
        self.queue.end(&why);
        self.credits.end();
    }
}

/// Sets how long a connection waits. Its handshake has left it without a limit.
fn limit(socket: &TcpStream, patience: Duration) -> io::Result<()> {
    socket.set_read_timeout(Some(patience)).and_then(|()| socket.set_write_timeout(Some(patience)))
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

/// Has the old home keep the job, unless the new one has taken the offer in this folder. Returns whether it has.
pub fn take_back(folder: &Path) -> bool {
    loop {
        // A file server may still get the request for an offer from an end that has been killed. No offer can be made without the folder.
        match std::fs::remove_dir(folder) {
            Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists) => {
                return rename_offer(folder, KEPT);
            }
            Err(error) if !is_gone(&error) => std::thread::sleep(Duration::from_secs(1)),
            _ => return false,
        }
    }
}

/// Renames the offer, or finds that it is gone. Returns whether the new home has it afterwards.
fn rename_offer(folder: &Path, name: &str) -> bool {
    loop {
        // NFS may report a failure of a rename that it has made (rename(2)).
        let found = match std::fs::rename(folder.join(OFFER), folder.join(name)) {
            Ok(()) => return name == TAKEN,
            Err(error) if is_gone(&error) => folder.join(TAKEN).symlink_metadata(),
            Err(error) => Err(error),
        };
        match found {
            Ok(_) => return true,
            Err(error) if is_gone(&error) => return false,
            // Nothing can be decided while the file server fails.
            Err(_) => std::thread::sleep(Duration::from_secs(1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_agree_on_who_has_the_offer() {
        for _ in 0..200 {
            let folder = tempfile::tempdir().expect("a folder");
            let (new, old) = std::thread::scope(|scope| {
                let new = scope.spawn(|| {
                    let _ = std::fs::File::create_new(folder.path().join(OFFER));
                    rename_offer(folder.path(), TAKEN)
                });
                let old = scope.spawn(|| take_back(folder.path()));
                (new.join().expect("ends"), old.join().expect("ends"))
            });
            assert_eq!(new, old);
        }
    }
}
