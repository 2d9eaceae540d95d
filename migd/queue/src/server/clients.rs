//! Serves one user's connection: passes requests to the server, and completes its answers from the database.

use super::frames::{ENTRIES, Frames, hide};
use super::{Answer, Client, Event, Handle, requests};
use crate::link::{self, Owner, Stream};
use crate::store::History;
use queue_api::{Entry, Filter, Request, Response, State, Target, Tasks};
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

/// The most entries in the details of a job. [`Request::List`] has all.
const MOST_DETAILED: usize = 20 * ENTRIES;

/// What a request needs from this task when the server has answered it.
enum Sequel {
    None,
    Sums(u64, u64),
    Backup,
    Restore(queue_api::Text),
}

/// Sends a list. Returns the frame that ends it.
async fn send(frames: Frames, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<Response> {
    to.write_all(&frames.into_bytes()?).await.map(|()| Response::Done)
}

fn all_of(target: Target) -> Filter {
    Filter { targets: vec![target], ended_since_ms: Some(0), ..Filter::default() }
}

/// The tasks that the server has listed as not ended, by their jobs. The database may have their ends by now.
struct Live(HashMap<u64, Vec<Tasks>>);

impl Live {
    fn of(entries: &[Entry]) -> Live {
        let mut all = HashMap::<u64, Vec<Tasks>>::new();
        entries.iter().for_each(|entry| all.entry(entry.job).or_default().push(entry.tasks.clone()));
        Live(all)
    }

    fn has(&self, entry: &Entry) -> bool {
        let covers = |tasks: &Tasks| match (tasks, &entry.tasks) {
            (Tasks::Many(array), Tasks::One(index)) => array.indices.contains(*index),
            (tasks, other) => tasks == other,
        };
        self.0.get(&entry.job).is_some_and(|all| all.iter().any(covers))
    }
}

impl Handle {
    /// Serves a user of a node until either side ends.
    pub async fn serve(&self, stream: Stream, owner: Owner, node: &str) -> io::Result<()> {
        // The user may name a node that has joined a moment ago.
        self.introduce_members();
        let ((answers, mut answered), (reader, mut writer)) =
            (mpsc::unbounded_channel(), tokio::io::split(stream));
        let client = Client { owner: Arc::new(owner), node: node.into(), answers };
        let ((requests, mut asked), mut allocation) = (mpsc::channel(1), None);
        let reading = async {
            let mut reader = BufReader::new(reader);
            while requests.send(link::read::<Request>(&mut reader).await?).await.is_ok() {}
            Ok(())
        };
        let answering = async {
            // The next request is taken when the last one has its answer.
            let (mut is_open, mut allocates, mut sequel) = (false, false, Sequel::None);
            let mut backup = None;
            loop {
                tokio::select! {
                    Some(mut request) = asked.recv(), if !is_open => {
                        is_open = true;
                        allocates = matches!(&request, Request::Submit(_, launch) if launch.program == queue_api::Program::Allocation)
                            || matches!(&request, Request::Reclaim(_));
                        sequel = match &mut request {
                            Request::Usage(from_ms, to_ms) => Sequel::Sums(*from_ms, *to_ms),
                            Request::Backup => Sequel::Backup,
                            Request::Restore(bytes) => Sequel::Restore(std::mem::take(bytes)),
                            _ => Sequel::None,
                        };
                        let _ = self.events.send(Event::Request(client.clone(), request));
                    }
                    Some(answer) = answered.recv() => {
                        is_open = false;
                        if let (Answer::Whole(Response::Submitted(job)), true) = (&answer, allocates) {
                            let earlier = allocation.replace(*job).filter(|earlier| earlier != job);
                            earlier.into_iter().for_each(|earlier| drop(self.events.send(Event::Abandoned(client.clone(), earlier))));
                        }
                        let last = match std::mem::replace(&mut sequel, Sequel::None) {
                            Sequel::None => self.complete(answer, &client.owner, &mut writer).await,
                            Sequel::Sums(from_ms, to_ms) => self.read(move |store| store.sums(from_ms, to_ms)).await.map(Response::Usage),
                            Sequel::Backup => self.send_backup(&client.owner, &mut writer).await,
                            Sequel::Restore(bytes) => Ok(self.restore(&client.owner, &mut backup, &bytes.0).await),
                        };
                        link::write(&mut writer, &last.unwrap_or_else(|error| requests::unreadable(&format!("{error:#}")))).await?;
                    }
                    () = self.events.closed() => return Ok(()),
                }
            }
        };
        let ended: io::Result<()> = tokio::select! { ended = reading => ended, ended = answering => ended };
        // The server takes care of an allocation that it accepts from now on.
        answered.close();
        while let Ok(answer) = answered.try_recv() {
            if let Answer::Whole(Response::Submitted(job)) = answer {
                allocation = Some(job);
            }
        }
        allocation.into_iter().for_each(|job| drop(self.events.send(Event::Abandoned(client.clone(), job))));
        ended
    }

    /// Reads the next tasks of a list that have ended.
    async fn next_page(&self, mut list: History) -> anyhow::Result<(History, Vec<Entry>)> {
        self.read(move |store| store.next_page(&mut list).map(|page| (list, page))).await
    }

    /// Sends the entries of tasks that have not ended together with those that have, in their order and a page at a time.
    async fn send_with_history(
        &self,
        mut live: Vec<Entry>,
        filter: Filter,
        reader: &Arc<Owner>,
        to: &mut (impl AsyncWrite + Unpin),
    ) -> anyhow::Result<Response> {
        let (known, mut list) = (Live::of(&live), History::new(filter));
        live.sort_by_key(Entry::order);
        let mut live = live.into_iter().peekable();
        while !list.is_over() {
            let page;
            (list, page) = self.next_page(list).await?;
            let mut frames = Frames::new(reader);
            for ended in page.into_iter().filter(|entry| !known.has(entry)) {
                while let Some(entry) = live.next_if(|entry| entry.order() <= ended.order()) {
                    frames.push(entry);
                }
                frames.push(ended);
            }
            send(frames, to).await?;
        }
        let mut frames = Frames::new(reader);
        live.for_each(|entry| frames.push(entry));
        Ok(send(frames, to).await?)
    }

    /// Sends all of an answer but its last frame, which is returned.
    async fn complete(
        &self,
        answer: Answer,
        reader: &Arc<Owner>,
        to: &mut (impl AsyncWrite + Unpin),
    ) -> anyhow::Result<Response> {
        Ok(match answer {
            Answer::Whole(response) => response,
            Answer::Frames(frames) => send(frames, to).await?,
            Answer::List(entries, filter) => self.send_with_history(entries, filter, reader, to).await?,
            Answer::Details(mut details, target) => {
                let (known, mut list) = (Live::of(&details.entries), History::new(all_of(target)));
                while !list.is_over() && details.entries.len() < MOST_DETAILED {
                    let page;
                    (list, page) = self.next_page(list).await?;
                    details.entries.extend(page.into_iter().filter(|entry| !known.has(entry)));
                }
                details.entries.truncate(MOST_DETAILED);
                details.entries.iter_mut().for_each(|entry| hide(entry, reader));
                Response::Details(details)
            }
            Answer::Folder(base) => {
                let owner = Arc::clone(reader);
                if let Err(error) = tokio::task::spawn_blocking(move || {
                    crate::shared_folders::make_for_services(&base, &owner)
                })
                .await?
                {
                    tracing::debug!(%error, "a user gets no folder for services");
                }
                Response::Done
            }
            Answer::Ended(target) => {
                let badness =
                    |entry: &Entry| (entry.state != State::Completed, entry.exit.map(|exit| exit.status()));
                let (mut list, mut worst) = (History::new(all_of(target)), None);
                while !list.is_over() {
                    let page;
                    (list, page) = self.next_page(list).await?;
                    worst = worst.into_iter().chain(page).max_by_key(badness);
                }
                worst.iter_mut().for_each(|entry| hide(entry, reader));
                // A task that was run again in this moment has left no entry.
                let again = || {
                    crate::error(
                        api::ErrorKind::NodeDown,
                        "the job has ended",
                        "it runs again already",
                        "wait for it again",
                    )
                };
                worst.map_or_else(|| Response::Error(again()), |entry| Response::Ended(Box::new(entry)))
            }
        })
    }
}
