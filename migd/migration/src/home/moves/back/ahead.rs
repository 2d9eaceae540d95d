//! Places the rounds of pre-copy in the deputies when guests come home. The deputies stay parked meanwhile.

use super::{MoveHome, not_arrived};
use crate::error::MoveError;
use crate::home::Home;
use crate::home::moves::{STALL_LIMIT, STEP_LIMIT};
use crate::job::deputies::Member;
use crate::job::host_link::HostLink;
use crate::job::objects::KeptObjects;
use crate::job::{Place, no_view};
use crate::resources::files::home::mapped::DeputyFiles;
use crate::transfer::commit::HomeEvent;
use crate::transfer::target::arrivals::{Arrival, Arrivals};
use crate::transfer::target::{Act, Tasks};
use api::move_options::{Manner, PostCopy};
use checkpoint::deputy::{Locks, pages_of_command};
use checkpoint::image::Vma;
use checkpoint::image::objects::ObjectKey;
use checkpoint::restore::objects::Objects;
use checkpoint::restore::prefill::Prefill;
use homefs::HomeView;
use linux::namespaces::inner_parent;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::link::ImageReader;
use wire::page_streams::Sender;
use wire::rounds::Piece;

impl MoveHome {
    /// Starts to read what the host sends. Returns the PIDs of those deputies that have retained their
    /// memory: for them the host sends only what has changed.
    pub fn begin_to_read(&mut self, home: &mut Home) -> Result<Vec<i32>, MoveError> {
        self.host.queue.reset();
        let (link, queue) = (self.host.link.clone(), self.host.queue.clone());
        let reader = ImageReader::new(link, queue, self.move_state.epoch, STEP_LIMIT);
        self.arrivals = Some(Arrivals::start(reader).map_err(MoveError::failed)?);
        let page_streams = match self.move_state.manner.stop {
            true => None,
            false => self.host.page_streams_if_served(self.move_state.epoch)?,
        };
        if let Some(page_streams) = page_streams {
            for page_stream in page_streams {
                self.memory.pages.inbound.add(page_stream).map_err(MoveError::failed)?;
            }
            if self.move_state.manner.may_leave_pages() {
                self.pull.page_stream = self.host.page_streams(self.move_state.epoch, Sender::Asks)?.pop();
            }
        } else if !self.move_state.manner.stop {
            // The daemon there, which takes new connections, is down. The memory can also come over the link,
            // but only during the freeze.
            tracing::warn!(
                node = self.host.name,
                "no connections for pages: the guest stands while its memory comes"
            );
            self.move_state.manner =
                Manner { stop: true, post_copy: PostCopy::Never, ..self.move_state.manner };
        }
        let mut kept = Vec::new();
        home.job.give_back(|member| member.forked && member.kept_until.is_some());
        let Place::Away(away) = &mut home.job.place else { return Ok(kept) };
        self.pull.pids = away.pids();
        self.memory.arms = matches!(&away.members[..], [one] if !one.forked)
            && self.move_state.manner.keep_ms > 0
            && !self.move_state.manner.stop
            && !self.move_state.dry_run
            && home.moves.keeping.room.is_there();
        for member in &mut away.members {
            if member.kept_until.take().is_none() {
                continue;
            }
            // From here on, retained memory is treated like memory that was placed ahead, and goes with that.
            let prefill = Prefill::of_kept(&member.image.mm, self.memory.arms);
            self.memory.prefills.insert(member.inner_pid(), Arc::new(Mutex::new(prefill)));
            member.is_being_filled = true;
            kept.push(member.inner_pid());
        }
        self.had_kept = !kept.is_empty();
        Ok(kept)
    }

    /// Places what arrives until the source reports that more rounds do not help. Deputies and guests are
    /// served meanwhile.
    pub fn follow(&mut self, home: &mut Home) -> HomeEvent {
        // Since when nothing can be read from the stream, and why.
        let mut broken: Option<(Instant, MoveError)> = None;
        loop {
            if let Some(heard) = home.listen(self.parties()) {
                return self.move_state.heard(heard);
            }
            if let Err(error) = home.moves.limit.check() {
                self.move_state.why = Some(error);
                return HomeEvent::TimedOut;
            }
            if let Err(error) = self.memory.pages.tell_placed(&self.host.link, self.move_state.epoch) {
                // A reason that the source has given comes first.
                self.move_state.explain(error);
                return HomeEvent::TargetFailed;
            }
            let limit = if self.memory.pages.are_awaited() { 1 } else { 10 };
            let placed = match self.next_arrival(Duration::from_millis(limit)) {
                Ok(Arrival::Of(pid, told)) => {
                    let Place::Away(away) = &mut home.job.place else { continue };
                    let Some(view) = &home.job.view else { continue };
                    let mut deputies = Deputies {
                        members: &mut away.members,
                        objects: &away.objects,
                        family: &away.family,
                        view,
                        host: &self.host,
                    };
                    self.memory.place(&mut deputies, pid, told).inspect_err(|_| self.unfit = true)
                }
                Ok(Arrival::Whole(whole)) => {
                    // The host may have asked for further deputies.
                    if let Place::Away(away) = &home.job.place {
                        self.pull.pids = away.pids();
                    }
                    self.note(whole)
                }
                Ok(Arrival::Nothing | Arrival::Image(_)) => Ok(()),
                // The stream is broken. The source may say why in a message, which is awaited for a while.
                Err(error) => {
                    let (since, why) = broken.take().unwrap_or_else(|| (Instant::now(), error));
                    if since.elapsed() > STALL_LIMIT {
                        self.move_state.explain(why);
                        return HomeEvent::TargetFailed;
                    }
                    broken = Some((since, why));
                    std::thread::sleep(Duration::from_millis(10));
                    Ok(())
                }
            };
            if let Err(error) = placed {
                self.move_state.why = Some(error);
                return HomeEvent::TargetFailed;
            }
        }
    }

    /// Notes a piece of the stream that is no memory.
    fn note(&mut self, whole: Piece) -> Result<(), MoveError> {
        match whole {
            Piece::Sync(round) => self.memory.pages.sync(round),
            // An empty set announces that some pages will come late.
            Piece::Later(pid, pages) if pages.is_empty() => {
                self.memory.disarm(pid);
                self.pull.expect().map(drop)
            }
            Piece::Later(pid, pages) => {
                self.pull.set(pid, pages);
                Ok(())
            }
            // Home needs nothing else: the deputies exist, and the files are this node's own.
            _ => Ok(()),
        }
    }

    fn next_arrival(&self, limit: Duration) -> Result<Arrival, MoveError> {
        let lost = || MoveError::Failed("nothing is read in this move".into());
        self.arrivals.as_ref().ok_or_else(lost)?.next(limit).map_err(not_arrived)
    }

    /// Places the last round, which the frozen source sends. Returns the reader at the beginning of the image.
    pub fn read_last(&mut self, home: &mut Home) -> Result<ImageReader, MoveError> {
        const ANSWER_WITHIN: Duration = Duration::from_millis(2);
        let view = home.job.view.clone().ok_or_else(no_view)?;
        loop {
            match self.next_arrival(ANSWER_WITHIN)? {
                Arrival::Of(pid, told) => {
                    let mut deputies = Deputies {
                        members: &mut self.members,
                        objects: &self.objects,
                        family: &self.family,
                        view: &view,
                        host: &self.host,
                    };
                    let placed = self.memory.place(&mut deputies, pid, told);
                    self.unfit |= placed.is_err();
                    placed?;
                }
                Arrival::Whole(whole) => {
                    let is_end = matches!(whole, Piece::Sync(_));
                    self.note(whole)?;
                    if is_end {
                        self.memory.pages.await_all(STEP_LIMIT)?;
                        self.memory.pages.tell_placed(&self.host.link, self.move_state.epoch)?;
                    }
                }
                Arrival::Image(reader) => {
                    self.pull.begin()?;
                    return Ok(reader);
                }
                // The reading thread reports an error if the source stays silent.
                Arrival::Nothing => home.answer_in_freeze(&self.host, &self.family),
            }
        }
    }

    /// Removes from the deputies and the kept files what was placed in them ahead.
    pub fn empty_ahead(&mut self, home: &mut Home) {
        let Some(view) = home.job.view.clone() else { return };
        let (members, objects, family) = match &mut home.job.place {
            Place::Away(away) => {
                away.objects.empty();
                (&mut away.members, &away.objects, &away.family)
            }
            Place::Home | Place::Gone => (&mut self.members, &self.objects, &self.family),
        };
        let mut deputies = Deputies { members, objects, family, view: &view, host: &self.host };
        for (pid, prefill) in std::mem::take(&mut self.memory.prefills) {
            let member = deputies.members.iter().find(|member| member.inner_pid() == pid);
            // `ps` and `pkill -f` read these pages, which are among retained memory.
            if let Some(shown) = member.and_then(|member| pages_of_command(&member.image)) {
                prefill.lock().leave_to_task(shown);
            }
            let forget = deputies.in_stub(pid, &[], &mut |tracee, _| prefill.lock().forget(tracee));
            match forget {
                // A child that has ended meanwhile has no deputy any more.
                Ok(()) | Err(MoveError::Ended) => {}
                Err(error) => tracing::warn!(pid, %error, "a deputy keeps memory that it does not need"),
            }
        }
        deputies.members.iter_mut().for_each(|member| member.is_being_filled = false);
    }
}

/// The deputies, as tasks in which memory is placed. They are parked again whenever something was done in them.
struct Deputies<'a> {
    members: &'a mut Vec<Member>,
    objects: &'a KeptObjects,
    /// All processes that ever were in the subtree.
    family: &'a BTreeSet<i32>,
    view: &'a HomeView,
    /// Is told to end a guest whose deputy is gone.
    host: &'a HostLink,
}

impl Tasks for Deputies<'_> {
    fn has_ended(&self, pid: i32) -> Result<bool, MoveError> {
        let has_deputy = self.members.iter().any(|member| member.inner_pid() == pid);
        match has_deputy || self.family.contains(&pid) {
            true => Ok(!has_deputy),
            false => Err(MoveError::Failed(format!("memory of process {pid}, which has no deputy here"))),
        }
    }

    /// The mappings may include the guest's own stub, at the address of the deputy's stub. Contents that can have no
    /// place yet are kept aside.
    fn in_stub(&mut self, pid: i32, _: &[Vma], act: &mut Act<'_>) -> Result<(), MoveError> {
        let at = self.members.iter().position(|member| member.inner_pid() == pid).ok_or(MoveError::Ended)?;
        let locks = Locks::of(self.members[at].deputy.pid(), &self.members[at].carried.locked);
        self.members[at].is_being_filled = true;
        let mut done = Ok(());
        let member = self.members.remove(at).while_frozen(|tracee, _| {
            let mut files = DeputyFiles { objects: &Objects::default(), view: self.view, locks: &locks };
            done = act(tracee, &mut files).and_then(|()| Ok(locks.renew(tracee)?));
        });
        self.members.insert(at, member.inspect_err(|_| self.host.kill_guest(Some(pid)))?);
        done.map_err(MoveError::failed)
    }

    fn kept_file(&self, key: ObjectKey) -> io::Result<Option<File>> {
        self.objects.emptied(key)
    }

    fn parent(&self, pid: i32) -> Option<i32> {
        inner_parent(self.members.iter().find(|member| member.inner_pid() == pid)?.deputy.pid())
    }

    fn refork(&mut self, pid: i32, parent: i32, _: &[Vma]) -> Result<bool, MoveError> {
        let place = |pid: i32| self.members.iter().position(|member| member.inner_pid() == pid);
        let Some((above, at)) = place(parent).zip(place(pid)).filter(|(above, at)| above < at) else {
            return Ok(false);
        };
        let mut done = Ok(false);
        let member = self.members.remove(above).while_frozen(|tracee, image| {
            done = self.members.remove(at - 1).refork(tracee, image).map(|(child, is_new)| {
                self.members.insert(at - 1, child);
                is_new
            });
        });
        self.members.insert(above, member.inspect_err(|_| self.host.kill_guest(Some(parent)))?);
        Ok(done.inspect_err(|_| self.host.kill_guest(Some(pid)))?)
    }
}
