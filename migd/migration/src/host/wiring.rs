//! The part of a host shepherd that its other threads share: the link, its receiver, and the hooks of the home view.

use super::home_machine::Adaptation;
use super::shortage::Shortage;
use super::{Event, interrupts, machine_files, natives, vacancy};
use crate::inbox::Sender;
use crate::messages::session::{Reply, Step, StepKind, ToHome, ToHost};
use crate::syscalls::{OwnAddresses, OwnLocks};
use crate::transport::link::{Channel, Credits, ImageQueue, Link, LinkSink};
use crate::transport::page_streams::arrivals::Lanes;
use checkpoint::image::codec;
use homefs::{Hold, HostHooks, HostView, InterruptReply, Wire};
use linux::path_call::PathCall;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};

/// Everything that other threads need of a link.
pub(super) struct Wiring {
    pub itself: Weak<Wiring>,
    pub link: OnceLock<Link>,
    pub view: OnceLock<Arc<HostView>>,
    pub queue: Arc<ImageQueue>,
    pub credits: Arc<Credits>,
    /// The page streams.
    pub lanes: Arc<Lanes>,
    pub sender: Sender<Event>,
    /// The guests are being frozen: the freeze repairs their interrupted calls.
    pub freezing: AtomicBool,
    /// The PID on this node of a guest that is being frozen without the others; 0: there is none.
    pub frozen_alone: AtomicI32,
    /// The guests have been let run.
    pub released: AtomicBool,
    /// The guests that home knows: their PIDs on this node and [`Guest::born`], by their PIDs at home.
    pub guests: Mutex<HashMap<i32, (i32, bool)>>,
    /// The guests' memory is followed in a move. To be read and changed while `guests` is locked.
    pub leaving: AtomicBool,
    pub adaptation: Mutex<Adaptation>,
    /// Is set once the house has the file system of [`super::start_times`].
    pub serves_start_times: OnceLock<()>,
    /// The house may stay when its guests have ended.
    pub may_stay: AtomicBool,
    /// The other processes of the house.
    pub staff: Mutex<natives::Staff>,
    /// A guest has mapped a file of home's here, in order to write it.
    pub has_mapped: AtomicBool,
    /// Some guests still miss a part of their memory.
    pub lacks_memory: AtomicBool,
    /// The parts of the job that stay at home.
    pub left_at_home: Arc<Mutex<crate::syscalls::LeftAtHome>>,
    pub shared_files: crate::syscalls::SharedFiles,
    pub leased_files: crate::syscalls::LeasedFiles,
    /// The pause that home has ordered.
    pub pause: Mutex<Option<super::pause::Order>>,
    /// Home has told who comes.
    pub was_welcomed: AtomicBool,
    /// Threads that wait for an answer of home's.
    pub questions: Mutex<Questions>,
    /// Handles of streams that are no terminals. Each program of a script asks that again.
    pub no_terminals: Mutex<Vec<u64>>,
    pub handles: super::handles::Handles,
    /// The POSIX locks that deputies hold for the guests.
    pub own_locks: Arc<OwnLocks>,
    pub affinities: crate::syscalls::affinity::Affinities,
    pub own_addresses: OwnAddresses,
    /// Watches guests that can start again.
    pub shortage: Mutex<Option<Shortage>>,
    /// The link was closed, as a guest may have been killed for lack of memory.
    pub is_out_of_memory: AtomicBool,
}

/// Questions that home has not answered yet.
#[derive(Default)]
pub(super) struct Questions {
    /// The threads that wait, by the question's number, each with whether a deputy makes a call for it.
    pub waiting: HashMap<u64, (mpsc::Sender<Reply>, bool)>,
    /// Home has ordered a freeze, and its deputies make no calls.
    pub are_deputies_busy: bool,
}

/// Receives the frames of the link.
pub(super) struct Sink(pub Arc<Wiring>);

impl LinkSink for Sink {
    fn frame(&mut self, channel: Channel, body: Vec<u8>) {
        match channel {
            Channel::Home => {
                if let Some(view) = self.0.view.get() {
                    view.deliver(body).unwrap_or_else(
                        |error| tracing::warn!(%error, "a frame about home's files is not understood"),
                    );
                }
            }
            Channel::Image => self.0.queue.push(body),
            Channel::Credit => self.0.credits.taken(&body),
            Channel::Placed => self.0.credits.placed(&body),
            Channel::Control => match codec::decode::<ToHost>(&body) {
                Ok(message) => {
                    self.0.view.get().inspect(|view| view.hear());
                    self.control(message);
                }
                Err(error) => tracing::warn!(%error, "a message of home's is not understood"),
            },
            Channel::Alive => {}
        }
    }

    fn lost(&mut self, why: String) {
        self.0.queue.end(&why);
        self.0.credits.end();
        self.0.lanes.end(None, &why);
        self.0.questions.lock().waiting.clear();
        self.0.sender.push(Event::Lost(why));
        // The main thread may be waiting for a frozen guest, and that guest for one of home's files.
        self.0.view.get().inspect(|view| view.stop());
    }
}

impl Sink {
    fn control(&mut self, message: ToHost) {
        match message {
            ToHost::Answer { id, reply } => {
                if let Some((waiter, _)) = self.0.questions.lock().waiting.remove(&id) {
                    let _ = waiter.send(reply);
                }
            }
            // The main thread may be waiting for the stream already, in which the order for the filter follows.
            ToHost::Machine(home) => {
                let adaptation = Adaptation::to(home);
                self.0.left_at_home.lock().differences = adaptation.differences();
                *self.0.adaptation.lock() = adaptation;
            }
            ToHost::KeepsSockets => self.0.left_at_home.lock().sockets = true,
            ToHost::SharedFiles(reported, files) => {
                self.0.left_at_home.lock().reported = reported;
                self.0.shared_files.set(&files);
                // A stay begins.
                self.0.leased_files.clear();
                *self.0.pause.lock() = None;
            }
            message => {
                // A later welcome is for the next guest of a vacant house. The first may follow the word about sockets.
                if matches!(message, ToHost::Welcome(_)) && self.0.was_welcomed.swap(true, Ordering::AcqRel) {
                    *self.0.left_at_home.lock() = Default::default();
                }
                if let ToHost::Move(Step { kind, .. }) = &message {
                    self.0.questions.lock().follow(kind);
                }
                if let ToHost::Move(Step { kind: StepKind::Abort { why }, epoch }) = &message {
                    self.0.queue.end(why);
                    self.0.credits.end();
                    self.0.lanes.end(Some(*epoch), why);
                    self.0.give_up_files();
                }
                // The main thread drops messages while its guests are frozen.
                match &message {
                    ToHost::Pause(inodes) => {
                        *self.0.pause.lock() = Some(super::pause::Order::New(inodes.clone()))
                    }
                    ToHost::Resume => *self.0.pause.lock() = None,
                    _ => {}
                }
                if is_signal(&message) {
                    self.0.view.get().inspect(|view| view.signal_comes());
                }
                self.0.sender.push(Event::Message(message));
            }
        }
    }
}

/// Whether a message brings the guests a signal.
fn is_signal(message: &ToHost) -> bool {
    matches!(message, ToHost::Signal { .. } | ToHost::GroupSignal { .. } | ToHost::Kill { .. })
}

impl Questions {
    /// Follows the steps of a move. Home has answered all that its deputies did before the order to freeze. The threads
    /// that still wait for a deputy are told to ask again.
    fn follow(&mut self, step: &StepKind) {
        match step {
            StepKind::Freeze { .. } => {
                self.are_deputies_busy = true;
                for (_, (waiter, _)) in self.waiting.extract_if(|_, (_, needs_deputy)| *needs_deputy) {
                    let _ = waiter.send(Reply::refused(Errno::EINTR));
                }
            }
            StepKind::Abort { .. } | StepKind::Commit { .. } => self.are_deputies_busy = false,
            _ => {}
        }
    }
}

impl Wiring {
    /// Sends home a message.
    pub(super) fn tell(&self, message: &ToHome) -> io::Result<()> {
        if !vacancy::leaves_nothing(message) {
            self.forgo_vacancy();
        }

        let body = codec::encode(message)
            .inspect_err(|error| tracing::error!(%error, "a message could not be encoded"));
        self.link_home()?.send(Channel::Control, body.map_err(io::Error::other)?)
    }

    /// The link, for a word about the guests. It is closed first if they are lost for lack of memory.
    fn link_home(&self) -> io::Result<&Link> {
        let link = self.link.get().ok_or(io::ErrorKind::NotConnected)?;
        let mut shortage = self.shortage.lock();
        if shortage.take_if(|shortage| shortage.has_struck()).is_some() {
            self.is_out_of_memory.store(true, Ordering::Release);
            // Home learns of the loss by the link's end in any case.
            let _ = codec::encode(&ToHome::OutOfMemory).map(|last| link.send(Channel::Control, last));
            link.close();
        }
        Ok(link)
    }

    /// Whether any guest is being frozen.
    pub(super) fn is_freezing(&self) -> bool {
        self.freezing.load(Ordering::Acquire) || self.frozen_alone.load(Ordering::Acquire) != 0
    }

    /// Whether the process of a thread is being frozen, if it is a guest.
    pub(super) fn is_frozen(&self, tid: i32) -> bool {
        let alone = self.frozen_alone.load(Ordering::Acquire);
        self.freezing.load(Ordering::Acquire)
            || alone != 0 && std::path::Path::new(&format!("/proc/{alone}/task/{tid}")).exists()
    }

    /// Ends the home file system's service if home answers no more while guests are built. The thread that
    /// builds them may wait for a page of a file, in its own write to a guest's memory, which no signal ends.
    /// Guests that run just stand still, and are left alone.
    fn give_up_files(&self) {
        if !self.released.load(Ordering::Acquire)
            && let Some(view) = self.view.get()
        {
            view.stop();
        }
    }
}

impl Wire for Wiring {
    fn send(&self, frame: Vec<u8>) -> io::Result<()> {
        self.link_home()?.send(Channel::Home, frame)
    }

    fn send_soon(&self, frame: Vec<u8>) -> io::Result<()> {
        self.link_home()?.send_soon(Channel::Home, frame)
    }
}

impl HostHooks for Wiring {
    fn interrupted(&self, tid: i32, reply: InterruptReply) {
        interrupts::repair_soon(tid, reply);
    }

    fn group_at_home(&self, tid: i32) -> Option<i32> {
        self.relation_among_groups(tid).map(|(group, _)| group)
    }

    fn may_remember(&self) -> bool {
        self.released.load(Ordering::Acquire)
    }

    fn may_hold(&self, tid: i32) -> Hold {
        if !self.released.load(Ordering::Acquire) {
            return Hold::No;
        }
        match self.is_frozen(tid) && self.is_guest(tid) {
            true => Hold::Later,
            false => Hold::Yes,
        }
    }

    fn may_concern_home(&self, call: &PathCall) -> bool {
        machine_files::may_concern_home(call)
    }

    fn needs_home(&self, tid: i32, call: &PathCall) -> Option<String> {
        Wiring::needs_home(self, tid, call)
    }

    fn retreat(&self, reason: &str) {
        // A lost link is reported by the link itself.
        let _ = self.tell(&ToHome::Retreat { reason: reason.into() });
    }

    fn has_untold_closes(&self) -> bool {
        self.may_remember()
            && !self.is_freezing()
            && (self.own_locks.have_ended() || self.own_addresses.may_be_closed())
    }

    fn has_untold_unlocks(&self) -> bool {
        self.may_remember() && !self.is_freezing() && self.own_locks.were_given_up()
    }

    fn tell_closes(&self) {
        self.itself.upgrade().inspect(super::serve::tell_closes);
    }

    fn writes_number(&self, tid: i32, number: i32) {
        self.await_deputy_of(number, tid);
    }

    fn wants_board(&self, tid: i32, behind: u64) {
        self.sender.push(Event::WantsBoard { tid, behind });
    }
}
