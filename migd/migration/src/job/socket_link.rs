//! The link to a host, as home's pump of mirrored sockets uses it ([`net::mirror`]).

use super::Event;
use super::host_link::Traffic;
use crate::inbox::Sender;
use homefs::HomeView;
use net::mirror::Carrier;
use net::mirror::home::{Host, RealSockets};
use parking_lot::Mutex;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use wire::link::{Channel, Link};

pub struct SocketLink {
    number: u64,
    view: Arc<HomeView>,
    events: Sender<Event>,
    traffic: Arc<Traffic>,
    link: OnceLock<Link>,
    /// The sockets of the job that the link serves. A link whose sandbox is kept serves one job after the other.
    sockets: Mutex<Option<RealSockets>>,
}

impl SocketLink {
    pub fn new(number: u64, view: Arc<HomeView>, events: Sender<Event>, traffic: Arc<Traffic>) -> SocketLink {
        SocketLink { number, view, events, traffic, link: OnceLock::new(), sockets: Mutex::new(None) }
    }

    pub fn set_link(&self, link: Link) {
        let _ = self.link.set(link);
    }

    /// Makes the host the target of the next move of these sockets' job.
    pub fn expect(self: &Arc<Self>, sockets: &RealSockets) {
        *self.sockets.lock() = Some(sockets.clone());
        sockets.expect(self.clone());
    }

    /// The host has said that its guests run.
    pub fn begin(&self) {
        self.sockets.lock().as_ref().inspect(|sockets| sockets.begin(self.number));
    }

    pub fn receive(&self, frame: &[u8]) {
        self.count(frame);
        if let Some(Err(error)) =
            self.sockets.lock().as_ref().map(|sockets| sockets.receive(self.number, frame))
        {
            tracing::warn!(%error, "a frame about sockets is not understood");
        }
    }

    fn count(&self, frame: &[u8]) {
        self.traffic.bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
    }
}

impl Carrier for SocketLink {
    fn send_earlier_effects(&self) {
        self.view.tell_changes();
    }

    fn send(&self, frame: Vec<u8>) {
        // A guest that has waited for the frame has lost as much time as for a call at home.
        self.traffic.calls.fetch_add(1, Ordering::Relaxed);
        self.count(&frame);
        let _ = self.link.get().map(|link| link.send(Channel::Sockets, frame));
    }
}

impl Host for SocketLink {
    fn number(&self) -> u64 {
        self.number
    }

    fn view(&self) -> &HomeView {
        &self.view
    }

    fn retreat(&self, reason: &str) {
        self.events.push(Event::Wanted(reason.into()));
    }
}
