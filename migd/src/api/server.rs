//! The tools' Unix socket: one JSON document a line, both ways. The kernel names the caller (`SO_PEERCRED`, unix(7));
//! nothing in a request does.

use super::answers::Answers;
use super::verbs;
use crate::node::users::Caller;
use crate::{Daemon, start};
use anyhow::Context;
use api::{ErrorKind, MAX_LINE, MAX_TEXT, Request, Response, error};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

/// Connections of one user; root has no limit but [`MAX_ALL`].
const MAX_PER_USER: usize = 256;
/// Connections of everybody.
const MAX_ALL: usize = 2048;
/// How long a further client waits for a slot before it is turned away.
const SLOT_LIMIT: Duration = Duration::from_secs(5);
/// Clients that may wait for a slot.
const MAX_STANDING: usize = 1024;
/// How long a client that is turned away may take to read why.
const FAREWELL: Duration = Duration::from_secs(1);
/// The longest request that any client may send, bytes. Longer ones take memory, so only [`LONG_LINES`] of them are
/// read at a time.
const SHORT_LINE: u64 = 16 << 10;
const LONG_LINES: usize = 4;
/// How long a long request may take to arrive.
const LONG_LINE_LIMIT: Duration = Duration::from_secs(10);
/// How long a client may take to read an answer before the daemon hangs up.
const WRITE_LIMIT: Duration = Duration::from_secs(30);

/// Makes the socket. A file that lies there is replaced: the lock in the runtime directory shows that no other daemon
/// of this node lives.
pub fn bind(path: &Path) -> anyhow::Result<UnixListener> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).with_context(|| format!("cannot use {}", folder.display()))?;
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        anyhow::bail!("another migd answers at {}; stop it first, or use --socket", path.display());
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot replace {}", path.display()));
        }
        _ => {}
    }
    let listener =
        UnixListener::bind(path).with_context(|| format!("cannot listen at {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Counts the connections of each user.
pub struct Slots {
    taken: Mutex<HashMap<u32, usize>>,
    per_user: usize,
    all: usize,
}

pub struct Slot(Arc<Slots>, u32);

impl Slots {
    pub fn new(per_user: usize, all: usize) -> Arc<Slots> {
        Arc::new(Slots { taken: Mutex::default(), per_user, all })
    }

    /// The answer to a client for whom there is no slot.
    pub fn too_many(&self) -> api::ApiError {
        let why = format!("{} connections of yours, or {} of all, are open already", self.per_user, self.all);
        let next = "wait for commands that are running, or end some; then try again";
        error(ErrorKind::Refused, "the daemon does not take the request", why, next)
    }

    pub fn slot(self: &Arc<Self>, uid: u32) -> Option<Slot> {
        let mut slots = self.taken.lock();
        let all: usize = slots.values().sum();
        let own = slots.entry(uid).or_default();
        if all >= self.all || (uid != 0 && *own >= self.per_user) {
            return None;
        }
        *own += 1;
        Some(Slot(Arc::clone(self), uid))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut slots = self.0.taken.lock();
        if let Some(own) = slots.get_mut(&self.1) {
            *own -= 1;
            if *own == 0 {
                slots.remove(&self.1);
            }
        }
    }
}

/// Accepts clients for ever.
pub async fn run(daemon: Arc<Daemon>, listener: UnixListener) {
    let slots = Slots::new(MAX_PER_USER, MAX_ALL);
    let standing = Arc::new(Semaphore::new(MAX_STANDING));
    let long_lines = Arc::new(Semaphore::new(LONG_LINES));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "a client could not be accepted");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Ok(credentials) = stream.peer_cred() else { continue };
        // A client without a PID lives in a namespace from which it cannot be seen here.
        let caller = Caller { uid: credentials.uid(), pid: credentials.pid().unwrap_or(0) };
        let slot = slots.slot(caller.uid);
        let place = Arc::clone(&standing).try_acquire_owned().ok();
        if slot.is_none() && place.is_none() {
            continue;
        }
        let (daemon, slots, long_lines) = (Arc::clone(&daemon), Arc::clone(&slots), Arc::clone(&long_lines));
        tokio::spawn(async move {
            let slot = match slot {
                Some(slot) => Some(slot),
                None => await_slot(&slots, caller.uid).await,
            };
            let Some(slot) = slot else {
                let result = turn_away(stream, slots.too_many()).await;
                tracing::debug!(?caller, ?result, "a client was turned away: there are too many");
                return;
            };
            drop(place);
            let result = serve(&daemon, caller, stream, &long_lines).await;
            tracing::trace!(?caller, ?result, "client gone");
            drop(slot);
        });
    }
}

/// Waits for a slot, for [`SLOT_LIMIT`] at most.
async fn await_slot(slots: &Arc<Slots>, uid: u32) -> Option<Slot> {
    const LOOK_EVERY: Duration = Duration::from_millis(50);
    let mut slot = None;
    let until = tokio::time::Instant::now() + SLOT_LIMIT;
    while slot.is_none() && tokio::time::Instant::now() < until {
        tokio::time::sleep(LOOK_EVERY).await;
        slot = slots.slot(uid);
    }
    slot
}

/// Tells a client why its request is not answered.
async fn turn_away(stream: UnixStream, why: api::ApiError) -> io::Result<()> {
    let (mut reader, mut writer) = stream.into_split();
    let mut line = serde_json::to_vec(&Response::Error(why))?;
    line.push(b'\n');
    // Closing the connection while a request is unread would take the answer away from the client (unix(7)).
    let said = async {
        writer.write_all(&line).await?;
        writer.shutdown().await?;
        tokio::io::copy(&mut (&mut reader).take(MAX_LINE as u64), &mut tokio::io::sink()).await
    };
    timeout(FAREWELL, said).await??;
    Ok(())
}

async fn serve(
    daemon: &Arc<Daemon>,
    caller: Caller,
    stream: UnixStream,
    long_lines: &Arc<Semaphore>,
) -> io::Result<()> {
    let (reader, writer) = stream.into_split();
    let (answers, to_write) = Answers::channel();
    let writing = tokio::spawn(write(writer, to_write));
    let mut reader = BufReader::new(reader);
    let mut is_registered = false;
    // A client that has registered runs its program when the connection ends, for whatever reason.
    while let Ok(Some((line, permit))) = next_line(&mut reader, long_lines).await {
        let request = match parse(&line) {
            Ok(request) => request,
            Err(error) if answers.send(Response::Error(error.clone())).await => continue,
            Err(_) => break,
        };
        drop((line, permit));
        if let Request::Register(spec) = request {
            let answered = start::register(daemon, caller, *spec).await;
            is_registered |= answered.is_ok();
            answers.send(answered.unwrap_or_else(Response::Error)).await;
            continue;
        }
        // A client that hangs up ends its question. Moves are tasks of their own: they are called off, and the client
        // is told how they ended.
        let is_move = matches!(request, Request::Migrate(_) | Request::Expel { .. });
        let mut answering = std::pin::pin!(verbs::answer(daemon, caller, request, &answers));
        let gone = tokio::select! {
            answered = &mut answering => !answered,
            _ = hung_up(&mut reader) => {
                answers.note_hang_up();
                if is_move {
                    answering.await;
                }
                true
            }
        };
        if gone {
            break;
        }
    }
    drop(answers);
    if is_registered {
        start::program_runs(daemon, caller.pid);
    }
    let _ = writing.await;
    Ok(())
}

fn parse(line: &[u8]) -> Result<Request, api::ApiError> {
    let request: Request = serde_json::from_slice(line).map_err(|why| {
        let next = "are the tool and the daemon of the same version?";
        error(ErrorKind::Usage, "the daemon does not understand the request", why.to_string(), next)
    })?;
    if request.longest_text() > MAX_TEXT {
        let why = format!("a name in it has {} bytes; {MAX_TEXT} are the most", request.longest_text());
        return Err(error(ErrorKind::Usage, "the request was not carried out", why, "see `mosps`"));
    }
    Ok(request)
}

/// Waits for the client to hang up while it is being answered. A further request stays unread until the
/// answer is complete.
async fn hung_up(reader: &mut BufReader<OwnedReadHalf>) {
    if reader.fill_buf().await.is_ok_and(|bytes| !bytes.is_empty()) {
        std::future::pending().await
    }
}

/// Reads the next request. A long one comes with the permit to use memory for it.
async fn next_line(
    reader: &mut BufReader<OwnedReadHalf>,
    long_lines: &Arc<Semaphore>,
) -> io::Result<Option<(Vec<u8>, Option<OwnedSemaphorePermit>)>> {
    let mut line = Vec::new();
    (&mut *reader).take(SHORT_LINE).read_until(b'\n', &mut line).await?;
    let mut permit = None;
    if line.len() as u64 == SHORT_LINE && line.last() != Some(&b'\n') {
        permit = Some(Arc::clone(long_lines).acquire_owned().await.map_err(io::Error::other)?);
        let mut rest = (&mut *reader).take(MAX_LINE as u64 - SHORT_LINE);
        timeout(LONG_LINE_LIMIT, rest.read_until(b'\n', &mut line)).await??;
    }
    Ok((line.last() == Some(&b'\n')).then_some((line, permit)))
}

async fn write(mut writer: OwnedWriteHalf, mut answers: mpsc::Receiver<Response>) -> io::Result<()> {
    while let Some(answer) = answers.recv().await {
        let mut line = serde_json::to_vec(&answer)?;
        line.push(b'\n');
        timeout(WRITE_LIMIT, writer.write_all(&line)).await??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_user_has_so_many_seats_and_the_next_one_is_told() {
        let slots = Slots::new(MAX_PER_USER, MAX_ALL);
        let mut taken: Vec<Slot> = (0..MAX_PER_USER).filter_map(|_| slots.slot(7)).collect();
        assert_eq!(taken.len(), MAX_PER_USER);
        assert!(slots.slot(7).is_none() && slots.slot(8).is_some() && slots.slot(0).is_some());
        taken.pop();
        assert!(slots.slot(7).is_some());

        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        let told = async {
            theirs.write_all(b"{\"request\":\"hello\"}\n").await.expect("written");
            let mut answer = String::new();
            theirs.read_to_string(&mut answer).await.expect("read");
            drop(theirs);
            answer
        };
        let (turned, answer) = tokio::join!(turn_away(ours, slots.too_many()), told);
        turned.expect("told");
        assert!(answer.contains("refused") && answer.contains("connections"), "{answer}");
    }
}
