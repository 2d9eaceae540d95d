//! Receives the frames of the link, in its thread.

use super::hooks::Shared;
use crate::stay::Event;
use checkpoint::image::codec;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use wire::link::{Channel, LinkSink};
use wire::session::{Step, StepKind, ToHost};

pub struct Sink(pub Arc<Shared>);

impl LinkSink for Sink {
    fn frame(&mut self, channel: Channel, body: Vec<u8>) {
        match channel {
            Channel::Home => {
                if let Some(view) = self.0.stay.view.get() {
                    view.deliver(body).unwrap_or_else(
                        |error| tracing::warn!(%error, "a frame about home's files is not understood"),
                    );
                }
            }
            Channel::Image => self.0.stay.home.queue.push(body),
            Channel::Credit => self.0.stay.home.credits.taken(&body),
            Channel::Placed => self.0.stay.home.credits.placed(&body),
            Channel::Control => match codec::decode::<ToHost>(&body) {
                Ok(message) => {
                    self.0.stay.view.get().inspect(|view| view.hear());
                    self.control(message);
                }
                Err(error) => tracing::warn!(%error, "a message of home's is not understood"),
            },
            Channel::Sockets => self.0.resources.sockets.receive(self.0.stay.view.get(), body),
            Channel::Alive => {}
        }
    }

    fn lost(&mut self, why: String) {
        self.0.stay.home.queue.end(&why);
        self.0.stay.home.credits.end();
        self.0.stay.home.page_streams.end(None, &why);
        self.0.stay.home.questions.lock().waiting.clear();
        self.0.resources.sockets.mirrors.give_up();
        self.0.stay.sender.push(Event::Lost(why));
        // The main thread may be waiting for a frozen guest, and that guest for one of home's files.
        self.0.stay.view.get().inspect(|view| view.stop());
    }
}

impl Sink {
    fn control(&mut self, message: ToHost) {
        match message {
            ToHost::Answer { id, reply } => {
                if let Some((waiter, _)) = self.0.stay.home.questions.lock().waiting.remove(&id) {
                    let _ = waiter.send(reply);
                }
            }
            message => {
                // A later welcome is for the next guest of a vacant sandbox. The first may follow the message about sockets.
                if matches!(message, ToHost::Welcome(_))
                    && self.0.stay.home.was_welcomed.swap(true, Ordering::AcqRel)
                {
                    *self.0.stay.left_at_home.lock() = Default::default();
                }
                if let ToHost::Move(Step { kind, .. }) = &message {
                    self.0.stay.home.questions.lock().follow(kind);
                }
                if let ToHost::Move(Step { kind: StepKind::Abort { why }, epoch }) = &message {
                    self.0.stay.home.queue.end(why);
                    self.0.stay.home.credits.end();
                    self.0.stay.home.page_streams.end(Some(*epoch), why);
                    self.0.stay.give_up_files();
                }
                // The main thread may be waiting for the stream already, and drops messages while its guests are frozen.
                if let ToHost::Resource(notice) = &message {
                    self.0.resources.each().for_each(|resource| resource.hear(&self.0.stay, notice));
                }
                if is_signal(&message) {
                    self.0.stay.view.get().inspect(|view| view.signal_comes());
                }
                self.0.stay.sender.push(Event::Message(message));
            }
        }
    }
}

/// Whether a message brings the guests a signal.
fn is_signal(message: &ToHost) -> bool {
    matches!(message, ToHost::Signal { .. } | ToHost::GroupSignal { .. } | ToHost::Kill { .. })
}
