//! The requests of a daemon to its launcher when runs get other homes.

use crate::Cluster;
use crate::launcher::Scratch;
use crate::link::{self, Arrival, Caller, Departure, Listed, Serial};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::UnixStream;

/// The way to this node's launcher.
#[derive(Clone)]
pub struct Runs {
    pub(crate) socket: PathBuf,
    pub(crate) cluster: Arc<dyn Cluster>,
}

/// A run that its launcher holds still for its change of home, until this is dropped.
pub struct Hold(UnixStream);

impl Runs {
    async fn call(&self, caller: &Caller) -> io::Result<UnixStream> {
        let mut stream = UnixStream::connect(&self.socket).await?;
        link::write(&mut stream, caller).await.map(|()| stream)
    }

    /// All runs that the server has not written off. No further one starts if the node is drained.
    pub async fn list(&self) -> io::Result<Vec<Listed>> {
        match self.call(&Caller::List(Box::new(self.cluster.pulse()))).await {
            Ok(mut stream) => link::read(&mut stream).await,
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) =>
            {
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    /// The processes of all runs. Without a launcher there are none.
    pub async fn processes(&self) -> Vec<link::Processes> {
        async { link::read(&mut self.call(&Caller::Processes).await?).await }.await.unwrap_or_default()
    }

    /// Has the server choose another home for a run, which is none of the `refusers`. An error is the reason why the run stays.
    pub async fn leave(&self, serial: Serial, refusers: &[String]) -> Result<(Departure, Hold), String> {
        let ended = |_| "it has ended".to_string();
        let mut stream = self.call(&Caller::Leave(serial, refusers.into())).await.map_err(ended)?;
        let departure: Result<Departure, String> = link::read(&mut stream).await.map_err(ended)?;
        Ok((departure?, Hold(stream)))
    }

    /// Has a run that is the copy of a service started elsewhere, if another node has room. Returns when it has ended here, or stays.
    pub async fn replace(&self, serial: Serial) {
        if let Ok(mut stream) = self.call(&Caller::Replace(serial)).await {
            let _ = link::read::<()>(&mut stream).await;
        }
    }

    /// Has the launcher start the `migckpt` that takes a run over. Returns the connection to that.
    pub async fn arrive(&self, arrival: Arrival) -> Result<UnixStream, String> {
        let unexpected = |_| "its launcher does not expect the job".to_string();
        let mut stream = self.call(&Caller::Arrive(arrival)).await.map_err(unexpected)?;
        let answer: Result<(), String> = link::read(&mut stream).await.map_err(unexpected)?;
        answer.map(|()| stream)
    }
}

impl Hold {
    /// Tells the launcher that no other node has taken the run, or can still take it.
    pub async fn stays(mut self) {
        let _ = link::write(&mut self.0, &true).await;
    }
}

impl Arrival {
    /// The files and folders that go along with the run.
    pub fn scratch_paths(&self) -> Vec<PathBuf> {
        Scratch { folder: self.scratch.clone().into() }.paths().into()
    }
}
