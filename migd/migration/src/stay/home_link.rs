//! The link to home, as the threads of a host shepherd use it.

use super::shortage::Shortage;
use checkpoint::image::codec;
use homefs::Wire;
use net::mirror::Underlay;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;
use wire::link::{Channel, Credits, ImageQueue, Link};
use wire::page_streams::arrivals::PageStreams;
use wire::parcel::Parcel;
use wire::session::{Reply, StepKind, ToHome};

/// How long home may take to answer a question.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

pub struct HomeLink {
    pub link: OnceLock<Link>,
    pub underlay: Underlay,
    pub queue: Arc<ImageQueue>,
    pub credits: Arc<Credits>,
    pub page_streams: Arc<PageStreams>,
    pub questions: Mutex<Questions>,
    /// Home has told who comes.
    pub was_welcomed: AtomicBool,
    /// The sandbox may stay when its guests have ended.
    pub may_stay: AtomicBool,
    /// Watches guests that can start again.
    pub shortage: Mutex<Option<Shortage>>,
    /// The link was closed, as a guest may have been killed for lack of memory.
    pub is_out_of_memory: AtomicBool,
}

impl HomeLink {
    /// A link that is still to be accepted.
    pub fn new(page_streams: Arc<PageStreams>, underlay: Underlay) -> HomeLink {
        HomeLink {
            underlay,
            page_streams,
            link: OnceLock::new(),
            queue: Arc::default(),
            credits: Arc::default(),
            questions: Mutex::default(),
            was_welcomed: AtomicBool::new(false),
            may_stay: AtomicBool::new(false),
            shortage: Mutex::default(),
            is_out_of_memory: AtomicBool::new(false),
        }
    }

    /// Asks home in the name of the guest `pid`, and waits for the answer.
    pub fn ask(&self, pid: i32, question: Parcel) -> io::Result<Reply> {
        static SERIAL: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);
        let (id, (sender, receiver)) = (SERIAL.fetch_add(1, Ordering::Relaxed), mpsc::channel());
        let mut questions = self.questions.lock();
        if questions.are_deputies_busy && question.traits.needs_deputy {
            return Ok(Reply::refused(Errno::EINTR));
        }
        questions.waiting.insert(id, (sender, question.traits.needs_deputy));
        drop(questions);
        let reply = self.tell(&ToHome::Ask { pid, id, question }).and_then(|()| self.await_answer(&receiver));
        self.questions.lock().waiting.remove(&id);
        reply
    }

    /// Waits for home's answer. The time of a cut does not count: the question is on its way, and must not go twice.
    fn await_answer(&self, answer: &mpsc::Receiver<Reply>) -> io::Result<Reply> {
        const STEP: Duration = Duration::from_secs(1);
        let mut waited = Duration::ZERO;
        while waited < ANSWER_LIMIT {
            match answer.recv_timeout(STEP) {
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                other => return other.map_err(|_| io::ErrorKind::NotConnected.into()),
            }
            if self.link.get().is_some_and(|link| link.silence().is_zero()) {
                waited += STEP;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    pub fn tell(&self, message: &ToHome) -> io::Result<()> {
        if !leaves_nothing(message) {
            self.forgo_reuse();
        }

        let body = codec::encode(message)
            .inspect_err(|error| tracing::error!(%error, "a message could not be encoded"));
        self.link_home()?.send(Channel::Control, body.map_err(io::Error::other)?)
    }

    /// Sends a frame about mirrored sockets.
    pub fn send_to_pump(&self, frame: Vec<u8>) -> io::Result<()> {
        self.link_home()?.send(Channel::Sockets, frame)
    }

    /// The link, for a message about the guests. It is closed first if they are lost for lack of memory.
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

    /// Lets the sandbox end with its present guests.
    pub fn forgo_reuse(&self) {
        self.may_stay.store(false, Ordering::Release);
    }
}

impl Wire for HomeLink {
    fn send(&self, frame: Vec<u8>) -> io::Result<()> {
        self.link_home()?.send(Channel::Home, frame)
    }

    fn send_soon(&self, frame: Vec<u8>) -> io::Result<()> {
        self.link_home()?.send_soon(Channel::Home, frame)
    }
}

/// Questions that home has not answered yet.
#[derive(Default)]
pub struct Questions {
    /// The threads that wait, by the question's number, each with whether a deputy makes a call for it.
    pub waiting: HashMap<u64, (mpsc::Sender<Reply>, bool)>,
    /// Home has ordered a freeze, and its deputies make no calls.
    pub are_deputies_busy: bool,
}

impl Questions {
    /// Follows the steps of a move. Home has answered all that its deputies did before the order to freeze. The threads
    /// that still wait for a deputy are told to ask again.
    pub fn follow(&mut self, step: &StepKind) {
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

/// Whether a message leaves nothing at home that outlasts its guest.
pub fn leaves_nothing(message: &ToHome) -> bool {
    match message {
        ToHome::Ask { question, .. } => question.traits.leaves_nothing,
        ToHome::Move(_)
        | ToHome::Event(_)
        | ToHome::Folders(_)
        | ToHome::StartTimeSeen { .. }
        | ToHome::Stop { .. }
        | ToHome::Stat { .. }
        | ToHome::Effort { .. }
        | ToHome::Used { .. }
        | ToHome::Executes { .. }
        | ToHome::Runs { .. } => true,
        _ => false,
    }
}
