//! The old home's part for a job of any kind: has one node take it over.

use super::caches;
use super::migckpt::{self, Migckpt};
use super::rescue::Record;
use crate::Daemon;
use crate::checkpoints::watcher;
use crate::cluster::protocol::{Adoptee, Adoption, Answer, Question};
use crate::guests::admission::needs;
use cluster_key::preamble::{Preamble, PreambleKind};
use migration::transfer::handover::{CONNECTIONS, FROZEN, REFUSED, RUNS, SILENT, Terms};
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use wire::control::Owner;

/// How long a node may take to say whether it would take the job, and whether it has.
const ASK_LIMIT: Duration = Duration::from_secs(15);
const TOLD_WITHIN: Duration = Duration::from_secs(45);

/// Why a job has not got to another home.
pub enum Failure {
    /// The job runs on here, and no other node would take it either.
    Tied(String),
    /// The job runs on here.
    Refused(String),
    /// The job has ended here, and nobody has said that it runs elsewhere.
    Unheard(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure::Tied(why)
    }
}

/// The processes of a job, which stand at home.
pub struct Sending {
    pub daemon: Arc<Daemon>,
    pub owner: Owner,
    pub first: i32,
    pub adoptee: Adoptee,
    /// Paths of the job's own, near which its owner may be able to write.
    pub near: Vec<PathBuf>,
    /// See [`Terms`].
    pub port: Option<u16>,
}

impl Sending {
    /// Fails if the job has left something on this node.
    pub async fn check_ties(&self) -> Result<(), String> {
        let of_queue = matches!(self.adoptee, Adoptee::Queued(_)).then(|| self.owner.clone());
        let ties = watcher::ties(&self.daemon, self.first, of_queue).await;
        if ties.is_empty() { Ok(()) } else { Err(ties.join("; ")) }
    }

    /// Fails unless a node would take the job.
    pub async fn sound_out(&self, node: &str) -> Result<(), String> {
        self.ask(node, self.adoption(None).await?, ASK_LIMIT).await
    }

    /// Gives the job to a node. Returns for how long it has stood still, ms, if that is known.
    pub async fn hand_over(&self, node: &str) -> Result<Option<f64>, Failure> {
        let key = cluster_key::generate().map_err(|error| error.to_string())?;
        let scratch = match &self.adoptee {
            Adoptee::Queued(run) => run.scratch_paths(),
            Adoptee::Detached { account, .. } => vec![api::jobs::scratch(account.id)],
        };
        let (folder, shared) = (self.make_folder().await?, self.daemon.config.shared.clone());
        let outcome = self
            .carry_out(node, Terms { key, folder: folder.clone(), shared, scratch, port: self.port })
            .await;
        // Neither end needs the offer any more, unless the new home has been silent.
        if !matches!(outcome, Err(Failure::Unheard(_))) {
            self.as_owner(move || fs::remove_dir_all(folder)).await;
        }
        outcome
    }

    async fn carry_out(&self, node: &str, terms: Terms) -> Result<Option<f64>, Failure> {
        let token = rand::random();
        let adoption = self.adoption(Some((token, terms.clone()))).await?;
        self.ask(node, adoption, ASK_LIMIT).await.map_err(Failure::Refused)?;
        let connections = dial(self.address(node).map_err(Failure::Refused)?, token).await;
        let connections = connections.map_err(|error| Failure::Refused(format!("node {node}: {error}")))?;
        let (record, lock) = Record::write(&self.daemon.config, self.first, &self.owner, &terms.folder)?;
        let words = ["hand-over", &self.first.to_string()];
        let begun = migckpt::start(&self.owner, &words, lock.into())
            .and_then(|(child, socket)| Ok((child, Migckpt::brief(socket, connections, &terms)?)));
        let (mut child, mut command) = begun.inspect_err(|_| record.remove())?;
        let (mut ties, mut stood_us) = (Ok(()), None);
        let attend = async {
            command.expect(FROZEN).await?;
            ties = self.clear_for(node).await;
            command.answer(ties.is_ok()).await;
            command.expect(RUNS).await
        };
        let down = tokio::select! {
            said = attend => { stood_us = said; None }
            down = self.goes_down(node) => Some(down),
        };
        command.answer(false).await;
        stood_us = stood_us.or(command.expect(RUNS).await);
        let status = child.wait().await.ok();
        let has_left = record.settle().await;
        let stood_ms = stood_us.as_ref().and_then(|us| Some(us.parse::<f64>().ok()? / 1000.0));
        let cpu_ms = self.adoptee.number().and_then(|number| self.daemon.lock().jobs.cpu_ms_of(number));
        // The answer comes when the new home has put the job into its books, or has got rid of all of it.
        let there = self.ask(node, Question::Adopted { token, cpu_ms }, TOLD_WITHIN).await;
        let (Err(there), None) = (there, stood_us) else { return Ok(stood_ms) };
        if has_left {
            return Err(Failure::Unheard(there));
        }
        ties?;
        let why = command.why(status);
        Err(match (down, why.strip_prefix(REFUSED)) {
            (Some(down), _) => Failure::Refused(down),
            (_, Some(why)) => Failure::Refused(format!("node {node}: {why}")),
            _ if why.starts_with(SILENT) => Failure::Refused(there),
            _ => Failure::Tied(why),
        })
    }

    /// Does what has to be done between the freeze of the job and its offer to a node.
    async fn clear_for(&self, node: &str) -> Result<(), Failure> {
        self.check_ties().await?;
        caches::write_out(&self.daemon).await?;
        self.ask(node, Question::CatchUp(self.owner.clone()), ASK_LIMIT).await.map_err(Failure::Refused)?;
        Ok(self.lead_journal_on().await?)
    }

    /// Has the journal of a frozen job with checkpoints name the one at its new home.
    async fn lead_journal_on(&self) -> Result<(), String> {
        let Adoptee::Detached { spec, secret, .. } = &self.adoptee else { return Ok(()) };
        let Some(series) = spec.checkpoints.as_ref().and_then(|wish| wish.series.clone()) else {
            return Ok(());
        };
        let is_noted = watcher::leave_for_good(&self.daemon, self.first, series, *secret).await;
        is_noted.then_some(()).ok_or_else(|| "the journal of its checkpoints cannot be written".into())
    }

    async fn adoption(&self, way: Option<([u8; 15], Terms)>) -> Result<Question, String> {
        let (needs, shared) = (needs::of(&self.daemon, self.first).await?, self.daemon.config.shared.clone());
        let (owner, adoptee) = (self.owner.clone(), self.adoptee.clone());
        Ok(Question::Adopt(Box::new(Adoption { adoptee, owner, needs, shared, way })))
    }

    async fn as_owner<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let owner = self.owner.clone();
        tokio::task::spawn_blocking(move || owner.act(work)).await.ok()?.ok()
    }

    /// Makes the folder of the offer in a shared one: as far above the job's own files as its owner may write.
    async fn make_folder(&self) -> Result<PathBuf, String> {
        let shared = &self.daemon.config.shared;
        let near = self.near.iter().flat_map(|path| Path::new(path).ancestors());
        let near = near.filter(|place| shared.iter().any(|folder| place.starts_with(folder)));
        let name = format!(".mos-rehome-{:016x}", rand::random::<u64>());
        let mut places: Vec<PathBuf> =
            near.chain(shared.iter().map(PathBuf::as_path)).map(|place| place.join(&name)).collect();
        places.sort_by_key(|place| place.components().count());
        let make =
            move || places.into_iter().find(|place| DirBuilder::new().mode(0o700).create(place).is_ok());
        self.as_owner(make).await.flatten().ok_or_else(|| "its owner can write to no shared folder".into())
    }

    fn address(&self, node: &str) -> Result<SocketAddr, String> {
        self.daemon.lock().members.address_of(node, "").map_err(|down| format!("node {node}: {}", down.why))
    }

    async fn goes_down(&self, node: &str) -> String {
        loop {
            tokio::time::sleep(Duration::from_millis(200)).await;
            if let Err(down) = self.address(node) {
                return down;
            }
        }
    }

    async fn ask(&self, node: &str, question: Question, limit: Duration) -> Result<(), String> {
        let asked = self.daemon.peers.ask(self.address(node)?, question, limit);
        match tokio::select! { answer = asked => answer, down = self.goes_down(node) => return Err(down) } {
            Ok(Answer::Ok) => Ok(()),
            Ok(Answer::Refused { reason, .. }) => Err(format!("node {node}: {reason}")),
            Ok(_) => Err(format!("node {node}: its answer makes no sense")),
            Err(why) => Err(format!("node {node}: {why}")),
        }
    }
}

/// Makes the connections of a change that was announced with this token. The last byte of each preamble tells them apart.
async fn dial(address: SocketAddr, announced: [u8; 15]) -> io::Result<Vec<TcpStream>> {
    let mut connections = Vec::new();
    for index in 0..CONNECTIONS {
        let mut token = [index as u8; 16];
        token[..15].copy_from_slice(&announced);
        let mut stream = tokio::time::timeout(ASK_LIMIT, tokio::net::TcpStream::connect(address)).await??;
        stream.write_all(&Preamble { kind: PreambleKind::Adoption, token }.to_bytes()).await?;
        connections.push(stream.into_std()?);
    }
    Ok(connections)
}
