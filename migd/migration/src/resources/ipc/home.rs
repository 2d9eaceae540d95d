//! The IPC of a job at home.

use super::messages::Question;
use super::queues;
use super::segments::{Segments, refuse_keys};
use super::system_v::IpcCall;
use crate::error::MoveError;
use crate::job::host_link::HostLink;
use crate::job::{Job, Place};
use crate::preflight::Inventories;
use crate::resources::interface::{Answered, Asked, HomeSide};
use anyhow::Result;
use checkpoint::deputy::Deputy;
use checkpoint::image::ProcessImage;
use checkpoint::tracee::Tracee;
use homefs::HomeView;
use nix::errno::Errno;
use wire::session::{AT_HOME_ONLY, Reply};

/// The IPC of a job that is away.
#[derive(Default)]
pub struct AtHome {
    pub segments: Segments,
    /// The last order to move has come from a user, and not from the balancer.
    pub is_asked_for: bool,
}

impl HomeSide for AtHome {
    fn prepare(&mut self, _: &Job, found: &Inventories) -> Result<(), MoveError> {
        if self.is_asked_for { Ok(()) } else { refuse_keys(found.iter().flat_map(|(_, one)| &one.vmas)) }
    }

    fn leave(&mut self, job: &Job, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        if !self.is_asked_for {
            refuse_keys(images.iter().flat_map(|image| &image.mm.vmas))?;
        }
        queues::check_queues(job, images)
    }

    fn hold(&mut self, job: &Job, images: &[ProcessImage]) -> Result<(), MoveError> {
        self.segments.hold_segments(job, images)
    }

    fn seal(&mut self, _: &Job, _: &HostLink, images: &[ProcessImage]) -> Result<(), MoveError> {
        self.segments.bar(images)
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        let reply = match asked.question.open()? {
            Question::SystemV(owner, call) => call_system_v(job, owner, call),
            Question::Queue { request, person } => job
                .users
                .rights(person)
                .and_then(|rights| queues::call_queue(job, asked.pid, &rights, request)),
            Question::Segments => self.segments.list(asked.view),
        };
        Some(reply.map(Some))
    }

    fn closed(&mut self, job: &mut Job, _: u64) {
        job.view.iter().for_each(|view| self.segments.release_unused(view));
    }

    fn begin_return(&mut self) {
        self.segments.lift();
    }

    fn refill(
        &mut self,
        view: &HomeView,
        tracee: &mut Tracee,
        image: &ProcessImage,
    ) -> Result<(), MoveError> {
        self.segments.attach(view, tracee, &image.mm.vmas)
    }

    fn stay_away(&mut self, job: &Job) {
        self.segments.bar_segments_again(job);
    }

    fn release(&mut self, _: &mut Job) {
        self.segments = Segments::default();
    }
}

/// Has the deputy `owner` make a call.
fn call_system_v(job: &mut Job, owner: i32, call: IpcCall) -> Result<Reply, Errno> {
    // A job that starts again from a checkpoint would miss the messages that it has taken since.
    if job.restarts() {
        return Err(AT_HOME_ONLY);
    }
    let Place::Away(away) = &mut job.place else { return Err(Errno::EINTR) };
    let (mut call, buffer) = call.for_deputy().ok_or(Errno::ENOSYS)?;
    let mut bytes = std::mem::take(&mut call.bytes);
    bytes.resize(buffer.reads.max(buffer.writes), 0);
    let make =
        |deputy: &mut Deputy| deputy.call_with(call.nr, call.args, buffer.argument.as_slice(), &mut bytes);
    let Reply { result, .. } = away.have_done(owner, make)?;
    bytes.truncate(call.written(buffer, result));
    Ok(Reply { result, bytes })
}
