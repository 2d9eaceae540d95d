//! Serves one user's connection: passes requests to the server, and completes its answers from the database.

use super::frames::{ENTRIES, Frames, hide};
use super::{Answer, Client, Event, Handle, requests};
use crate::link::{self, Owner, Stream};
use queue_api::{Entry, Filter, Request, Response, State, Target};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

/// The most tasks that have ended in one answer, together with their steps.
const MOST_ENDED: usize = 1_000_000;

/// Sends a list. Returns the frame that ends it.
async fn send(frames: Frames, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<Response> {
    to.write_all(&frames.into_bytes()?).await.map(|()| Response::Done)
}

fn all_of(target: Target) -> Filter {
    Filter { targets: vec![target], ended_since_ms: Some(0), ..Filter::default() }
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
            let (mut is_open, mut allocates, mut sums) = (false, false, None);
            loop {
                tokio::select! {
                    Some(request) = asked.recv(), if !is_open => {
                        is_open = true;
                        allocates = matches!(&request, Request::Submit(_, launch) if launch.program == queue_api::Program::Allocation)
                            || matches!(&request, Request::Reclaim(_));
                        sums = if let Request::Usage(from_ms, to_ms) = request { Some((from_ms, to_ms)) } else { None };
                        let _ = self.events.send(Event::Request(client.clone(), request));
                    }
                    Some(answer) = answered.recv() => {
                        is_open = false;
                        if let (Answer::Whole(Response::Submitted(job)), true) = (&answer, allocates) {
                            let earlier = allocation.replace(*job).filter(|earlier| earlier != job);
                            earlier.into_iter().for_each(|earlier| drop(self.events.send(Event::Abandoned(client.clone(), earlier))));
                        }
                        let last = match sums.take() {
                            Some((from_ms, to_ms)) => self.read(move |store| store.sums(from_ms, to_ms)).await.map(Response::Usage),
                            None => self.complete(answer, &client.owner, &mut writer).await,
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

    /// Adds the tasks that have ended. One that is among `entries` has ended since these were made.
    async fn with_history(&self, mut entries: Vec<Entry>, filter: Filter) -> anyhow::Result<Vec<Entry>> {
        if filter.ended_since_ms.is_none() {
            return Ok(entries);
        }
        let read = move |store: &mut crate::store::Store| {
            let mut live = std::collections::HashMap::<u64, Vec<queue_api::Tasks>>::new();
            entries.iter().for_each(|entry| live.entry(entry.job).or_default().push(entry.tasks.clone()));
            let mut count = 0;
            store.history(&filter, |entry| {
                let covers = |tasks: &queue_api::Tasks| match (tasks, &entry.tasks) {
                    (queue_api::Tasks::Many(array), queue_api::Tasks::One(index)) => {
                        array.indices.contains(*index)
                    }
                    (tasks, other) => tasks == other,
                };
                if !live.get(&entry.job).is_some_and(|all| all.iter().any(covers)) {
                    count += 1 + entry.steps.as_ref().map_or(0, Vec::len);
                    entries.push(entry);
                }
                anyhow::ensure!(
                    count <= MOST_ENDED,
                    "more than {MOST_ENDED} tasks and steps are asked for; name a later time, or use `mosq usage`"
                );
                Ok(())
            })?;
            Ok(entries)
        };
        self.read(read).await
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
            Answer::List(entries, filter) => {
                let mut frames = Frames::new(reader);
                self.with_history(entries, filter).await?.into_iter().for_each(|entry| frames.push(entry));
                send(frames, to).await?
            }
            Answer::Details(mut details, target) => {
                details.entries = self.with_history(details.entries, all_of(target)).await?;
                // Those that have not ended come first. `Request::List` has all.
                details.entries.truncate(20 * ENTRIES);
                details.entries.iter_mut().for_each(|entry| hide(entry, reader));
                Response::Details(details)
            }
            Answer::Ended(target) => {
                let mut entries = self.with_history(Vec::new(), all_of(target)).await?;
                entries.iter_mut().for_each(|entry| hide(entry, reader));
                let badness =
                    |entry: &Entry| (entry.state != State::Completed, entry.exit.map(|exit| exit.status()));
                // A task that was run again in this moment has left no entry.
                let again = || {
                    crate::error(
                        api::ErrorKind::NodeDown,
                        "the job has ended",
                        "it runs again already",
                        "wait for it again",
                    )
                };
                entries
                    .into_iter()
                    .max_by_key(badness)
                    .map_or_else(|| Response::Error(again()), |entry| Response::Ended(Box::new(entry)))
            }
        })
    }
}
