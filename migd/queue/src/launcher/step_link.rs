//! The launcher's end of the connection to a step's command. It outlasts the daemons through which it passes: the command connects
//! again, and both sides repeat what was lost.

use crate::link;
use queue_api::step::{Conversation, FromCommand, FromRanks, RECONNECT_LIMIT, ToRanks, WINDOW};
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

/// A step's user, and the token that its command has chosen.
pub type Key = (u32, u128);

/// The steps whose commands may connect again.
#[derive(Default, Clone)]
pub struct StepLinks(Rc<RefCell<HashMap<Key, mpsc::UnboundedSender<UnixStream>>>>);

/// The link of one step. The launcher forgets the step when this is dropped.
pub struct StepLink {
    all: StepLinks,
    key: Key,
    connections: mpsc::UnboundedReceiver<UnixStream>,
}

impl StepLinks {
    /// Adds a step that has no connection yet.
    pub fn add(&self, key: Key) -> StepLink {
        let (sender, connections) = mpsc::unbounded_channel();
        self.0.borrow_mut().insert(key, sender);
        StepLink { all: self.clone(), key, connections }
    }

    pub fn has(&self, key: Key) -> bool {
        self.0.borrow().contains_key(&key)
    }

    /// Gives a step a connection, which replaces its last one.
    pub fn connect(&self, key: Key, stream: UnixStream) {
        if let Some(step) = self.0.borrow().get(&key) {
            let _ = step.send(stream);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}

impl Drop for StepLink {
    fn drop(&mut self) {
        self.all.0.borrow_mut().remove(&self.key);
    }
}

impl StepLink {
    /// Exchanges messages until the command has ended. Without a connection it waits for [`RECONNECT_LIMIT`], and then for as long as
    /// `is_awaited` holds.
    pub async fn serve(
        mut self,
        mut outgoing: mpsc::Receiver<FromRanks>,
        mut arrived: impl FnMut(ToRanks),
        is_awaited: impl Fn() -> bool,
    ) {
        let conversation = RefCell::default();
        loop {
            let mut stream = match timeout(RECONNECT_LIMIT, self.connections.recv()).await {
                Ok(Some(stream)) => stream,
                Err(_) if is_awaited() => continue,
                _ => return,
            };
            loop {
                stream = tokio::select! {
                    biased;
                    ended = exchange(&mut stream, &conversation, &mut outgoing, &mut arrived) => match ended {
                        Ok(()) => return,
                        Err(_) => break,
                    },
                    Some(newer) = self.connections.recv() => newer,
                };
            }
        }
    }

    /// Tells the command why its step was not started.
    pub async fn refuse(self, why: String) {
        let (refusal, outgoing) = mpsc::channel(1);
        let _ = refusal.try_send(FromRanks::Refused(why));
        self.serve(outgoing, drop, || false).await;
    }
}

/// Serves one connection. An error means that it has broken while the command may still run.
async fn exchange(
    stream: &mut UnixStream,
    conversation: &RefCell<Conversation<FromRanks>>,
    outgoing: &mut mpsc::Receiver<FromRanks>,
    arrived: &mut impl FnMut(ToRanks),
) -> io::Result<()> {
    let ((mut reader, mut writer), confirmed) = (stream.split(), Notify::new());
    let receiving = async {
        while let FromCommand::Frame(frame) = link::read(&mut reader).await? {
            let message = conversation.borrow_mut().receive(frame);
            message.into_iter().for_each(&mut *arrived);
            confirmed.notify_one();
        }
        Ok(())
    };
    let sending = async {
        let repeated = conversation.borrow().repeat();
        for frame in repeated {
            link::write(&mut writer, &Some(frame)).await?;
        }
        loop {
            while conversation.borrow().unconfirmed() >= WINDOW {
                confirmed.notified().await;
            }
            let Some(message) = outgoing.recv().await else { return io::Result::Ok(()) };
            let frame = conversation.borrow_mut().send(message);
            link::write(&mut writer, &Some(frame)).await?;
        }
    };
    // After a failed write, the news of the command's end may still be unread. So only the reader ends the exchange.
    let sending = async {
        let _ = sending.await;
        std::future::pending().await
    };
    tokio::select! { ended = receiving => ended, ended = sending => ended }
}
