//! Carries the files of `mosq backup` and `mosq restore` between root's command and the database.

use super::Handle;
use super::disk::Chore;
use crate::error;
use crate::link::{self, Owner};
use crate::store::Store;
use anyhow::{Context, Result};
use api::ErrorKind;
use queue_api::{Response, Text};
use std::io::{self, BufWriter, Write};
use tokio::io::{AsyncSeekExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

/// The bytes of one frame.
const PIECE: usize = 256 << 10;

/// Passes what a thread writes to a task.
struct Pieces(mpsc::Sender<Vec<u8>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE)];
        self.0.blocking_send(piece.into()).map(|()| piece.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn refuse_user(what: &str) -> Response {
    Response::Error(error(
        ErrorKind::Refused,
        what,
        "a backup has the jobs and variables of all users",
        "run this as root",
    ))
}

impl Handle {
    /// Sends a backup. Returns the frame that ends it.
    pub(super) async fn send_backup(
        &self,
        user: &Owner,
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Result<Response> {
        if user.uid != 0 {
            return Ok(refuse_user("no backup was made"));
        }
        let ((pieces, mut written), (tell, told), database) =
            (mpsc::channel(2), oneshot::channel(), self.database.clone());
        std::thread::Builder::new().name("queue-backup".into()).spawn(move || {
            let file = BufWriter::with_capacity(PIECE, Pieces(pieces));
            drop(tell.send(Store::open(&database).and_then(|store| store.back_up(file))));
        })?;
        while let Some(piece) = written.recv().await {
            link::write(to, &Response::Bytes(Text(piece))).await?;
        }
        told.await?.map(|()| Response::Done)
    }

    /// Adds bytes to the `file` of a backup that arrives. Without any, the backup is whole, and is restored.
    pub(super) async fn restore(
        &self,
        user: &Owner,
        file: &mut Option<tokio::fs::File>,
        bytes: &[u8],
    ) -> Response {
        const WHAT: &str = "the backup was not restored";
        if user.uid != 0 {
            return refuse_user(WHAT);
        }
        let take = async {
            let mut arrived =
                file.take().map_or_else(|| tempfile::tempfile_in(&self.state_dir).map(Into::into), Ok)?;
            if !bytes.is_empty() {
                arrived.write_all(bytes).await?;
                *file = Some(arrived);
                return Ok(Response::Done);
            }
            arrived.flush().await?;
            arrived.rewind().await?;
            let (tell, told) = oneshot::channel();
            self.chores
                .send(Chore::Restore(arrived.into_std().await, tell))
                .ok()
                .context("the server has ended")?;
            let restored = told.await.context("the server has ended")??;
            tracing::info!(?restored, "a backup of the queue was restored");
            // The next command finds the next server.
            self.events.closed().await;
            anyhow::Ok(Response::Restored(restored))
        };
        let failed = |why| {
            error(
                ErrorKind::Failed,
                WHAT,
                format!("{why:#}"),
                "the queue is as it was; check the file, and try again",
            )
        };
        take.await.unwrap_or_else(|why: anyhow::Error| Response::Error(failed(why)))
    }
}
