//! What a resource does at each phase of a move, on either side. It implements only the hooks that it needs.

use crate::error::MoveError;
use crate::job::Job;
use crate::job::host_link::HostLink;
use crate::preflight::Inventories;
use crate::stay::Stay;
use crate::stay::guests::Guests;
use crate::syscalls::Handler;
use crate::syscalls::hooks::SupervisorHooks;
use anyhow::Result;
use checkpoint::image::ProcessImage;
use checkpoint::tracee::Tracee;
use homefs::HomeView;
use nix::errno::Errno;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;
use wire::parcel::Parcel;
use wire::session::Reply;

/// A resource at home. Its hooks run in the shepherd's main thread, in this order. In those before [`HomeSide::answer`], images
/// have outer PIDs ([`crate::job::top`]).
#[allow(unused_variables)]
pub trait HomeSide {
    /// The processes still run, and are about to leave home. `found` is empty if the daemon has seen nothing of note in them.
    fn prepare(&mut self, job: &Job, found: &Inventories) -> Result<(), MoveError> {
        Ok(())
    }

    /// Tells the target of any move to a host what the filter of the guests depends on.
    fn announce(&self, target: &HostLink) {}

    /// The processes are frozen at home. Refuses their move, or marks in their images what stays.
    fn leave(&mut self, job: &Job, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        Ok(())
    }

    /// The contents that go along are known. Takes hold of what stays.
    fn hold(&mut self, job: &Job, images: &[ProcessImage]) -> Result<(), MoveError> {
        Ok(())
    }

    /// The images name home's files by their handles, and are sent next.
    fn seal(&mut self, job: &Job, target: &HostLink, images: &[ProcessImage]) -> Result<(), MoveError> {
        Ok(())
    }

    /// Answers a guest's question. `None`: it is another resource's.
    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        None
    }

    /// Takes a message of the host's that needs no answer. It may be another resource's.
    fn hear(&mut self, job: &mut Job, notice: &Parcel) {}

    /// The guests have closed the file of a handle for good.
    fn closed(&mut self, job: &mut Job, handle: u64) {}

    /// Each turn of the main loop while the job is away.
    fn attend(&mut self, job: &mut Job) {}

    /// The host is ordered to freeze the guests next, for their way home or to another host.
    fn begin_freeze(&mut self) {}

    /// The guests are frozen on their way home, and their deputies are filled next.
    fn begin_return(&mut self) {}

    /// A deputy has the mappings of its guest again.
    fn refill(
        &mut self,
        view: &HomeView,
        tracee: &mut Tracee,
        image: &ProcessImage,
    ) -> Result<(), MoveError> {
        Ok(())
    }

    /// The way home has failed, and the deputies are empty again.
    fn stay_away(&mut self, job: &Job) {}

    /// The processes run at home or have ended. Lets go of all that was held for them. This comes any number of times.
    fn release(&mut self, job: &mut Job) {}
}

/// A resource on a host, where several threads use it. As a [`Handler`] it decides about the guests' system calls.
#[allow(unused_variables)]
pub trait HostSide: Handler {
    /// Takes a message of home's in the link's thread, which must not wait. It may be another resource's.
    fn hear(&self, stay: &Stay, notice: &Parcel) {}

    /// Takes the same message in the main thread, unless the guests are frozen.
    fn obey(&self, guests: &Guests, notice: &Parcel) {}

    /// Adapts the images that have come to this node. Returns the reasons why it cannot take them.
    fn admit(&self, node: &str, images: &mut [ProcessImage]) -> Vec<api::Blocker> {
        Vec::new()
    }

    /// The processes are rebuilt, and have these PIDs on this node. Forgets all about earlier guests.
    fn arrive(&self, guests: &[(i32, &ProcessImage)]) -> anyhow::Result<()> {
        Ok(())
    }

    /// The guests are about to run.
    fn start(&self, hooks: &Arc<dyn SupervisorHooks>) {}

    /// Whether home still holds something that the guests have closed. This is asked often.
    fn has_untold_closes(&self) -> bool {
        false
    }

    /// Has home give that up, and waits for it until the deadline.
    fn await_closes(&self, hooks: &dyn SupervisorHooks, deadline: Instant) {}

    /// A question that has home give that up, for a caller that cannot wait. `are_frozen`: the guests may leave next.
    fn report_closes(&self, are_frozen: bool, tell: &dyn Fn(Parcel)) {}

    /// Takes the changes of [`HostSide::admit`] out of the image of a frozen guest.
    fn leave(&self, image: &mut ProcessImage) {}

    /// The guests that were frozen for a move or a checkpoint run on here.
    fn thaw(&self) {}

    /// The frozen guests run elsewhere, and their copies here are ended next.
    fn forget(&self) {}
}

/// A guest's question that has reached home.
pub struct Asked<'a> {
    /// The outer PID of a deputy: the caller's, or that of a relative.
    pub pid: i32,
    pub id: u64,
    pub question: &'a Parcel,
    pub host: &'a HostLink,
    pub view: &'a HomeView,
}

/// The reply to a question. `Ok(None)`: another thread will send it.
pub type Answered = Result<Option<Reply>, Errno>;

impl Asked<'_> {
    /// The open file that has a handle.
    pub fn file(&self, handle: u64) -> Result<OwnedFd, Errno> {
        self.view.handle_file(handle).ok_or(Errno::EBADF)
    }

    /// Has a new thread of this name answer, as that may take long. `busy`: the error if there is no thread.
    pub fn answer_later(
        &self,
        name: &str,
        busy: Errno,
        work: impl FnOnce() -> Reply + Send + 'static,
    ) -> Answered {
        let (host, id) = (self.host.clone(), self.id);
        linux::threads::spawn(name, move || host.answer(id, work())).map(|_| None).map_err(|_| busy)
    }
}
