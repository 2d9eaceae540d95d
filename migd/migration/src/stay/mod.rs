//! A stay of guests as their host shepherd knows it: the processes, the link to home, and the view of home's files.
//!
//! This is what all [resources](crate::resources) work on at a host. All threads share the [`Stay`], and the main thread has the [`guests`].

pub mod guests;
mod handles;
pub mod home_link;
pub mod interrupts;
pub mod process_table;
mod shortage;

use crate::inbox::Sender;
use crate::syscalls::hooks::FrozenCall;
use crate::syscalls::install::LeftAtHome;
use handles::Handles;
use home_link::HomeLink;
use homefs::HostView;
use parking_lot::Mutex;
use process_table::ProcessTable;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, OnceLock};
use wire::control::{HostEvent, HostOrder};
use wire::control_socket::ControlServer;
use wire::session::{PulledFigures, ToHome, ToHost};

/// An event for the main thread.
pub enum Event {
    Message(ToHost),
    Lost(String),
    Order(HostOrder),
    /// The guests have all of their memory, or cannot get it.
    Pulled(Result<PulledFigures, String>),
    /// A process that was forked here needs a deputy now.
    WantsDeputies,
    /// A guest is about to send others SIGCONT.
    Continues,
    /// A thread waits in this call.
    FrozenCall(Box<dyn FrozenCall>),
    /// A thread calls stat(2) often, and these calls end at this address.
    WantsStatCache {
        tid: i32,
        behind: u64,
    },
}

/// What all threads of a host shepherd know.
pub struct Stay {
    pub home: Arc<HomeLink>,
    pub view: OnceLock<Arc<HostView>>,
    pub sender: Sender<Event>,
    pub daemon: ControlServer<HostEvent>,
    /// The guests are being frozen: the freeze repairs their interrupted calls.
    pub freezing: AtomicBool,
    /// The PID on this node of a guest that is being frozen without the others; 0: there is none.
    frozen_alone: AtomicI32,
    released: AtomicBool,
    /// The guests that home knows: their PIDs on this node and whether they were started here, by their PIDs at home.
    pub guests: Mutex<HashMap<i32, (i32, bool)>>,
    /// The guests' memory is followed in a move. To be read and changed while `guests` is locked.
    pub leaving: AtomicBool,
    /// The other processes of the sandbox.
    pub process_table: Mutex<ProcessTable>,
    /// Some guests still miss a part of their memory.
    pub lacks_memory: AtomicBool,
    /// The parts of the job that stay at home.
    pub left_at_home: Arc<Mutex<LeftAtHome>>,
    pub handles: Handles,
}

impl Stay {
    pub fn new(home: HomeLink, sender: Sender<Event>, daemon: ControlServer<HostEvent>) -> Stay {
        Stay {
            home: Arc::new(home),
            sender,
            daemon,
            view: OnceLock::new(),
            freezing: AtomicBool::new(false),
            frozen_alone: AtomicI32::new(0),
            released: AtomicBool::new(false),
            guests: Mutex::default(),
            leaving: AtomicBool::new(false),
            process_table: Mutex::default(),
            lacks_memory: AtomicBool::new(false),
            left_at_home: Arc::default(),
            handles: Handles::default(),
        }
    }

    /// Sends home a message. A lost link is reported by the link itself.
    pub fn tell(&self, message: &ToHome) {
        let _ = self.home.tell(message);
    }

    /// Whether the guests have been let run.
    pub fn is_released(&self) -> bool {
        self.released.load(Ordering::Acquire)
    }

    pub fn set_released(&self, is_released: bool) {
        self.released.store(is_released, Ordering::Release);
    }

    pub fn thawed(&self) {
        self.freezing.store(false, Ordering::Release);
    }

    /// Whether any guest is being frozen.
    pub fn is_freezing(&self) -> bool {
        self.freezing.load(Ordering::Acquire) || self.frozen_alone.load(Ordering::Acquire) != 0
    }

    /// Whether the process of a thread is being frozen, if it is a guest.
    pub fn is_frozen(&self, tid: i32) -> bool {
        let alone = self.frozen_alone.load(Ordering::Acquire);
        self.freezing.load(Ordering::Acquire)
            || alone != 0 && std::path::Path::new(&format!("/proc/{alone}/task/{tid}")).exists()
    }

    /// Ends the home file system's service if home answers no more while guests are built. The thread that
    /// builds them may wait for a page of a file, in its own write to a guest's memory, which no signal ends.
    /// Guests that run just wait, and are left alone.
    pub fn give_up_files(&self) {
        if !self.released.load(Ordering::Acquire)
            && let Some(view) = self.view.get()
        {
            view.stop();
        }
    }
}
