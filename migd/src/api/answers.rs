//! The way of answers to one client.

use api::{ApiError, Response};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;

/// Answers that may wait for a slow client. Each may describe the whole cluster.
const ANSWERS: usize = 2;

/// Sends answers to one client.
#[derive(Clone)]
pub struct Answers {
    to_write: mpsc::Sender<Response>,
    hung_up: Arc<AtomicBool>,
}

impl Answers {
    /// Answers for a client within the daemon, and their receiving end.
    pub fn channel() -> (Answers, mpsc::Receiver<Response>) {
        let (to_write, written) = mpsc::channel(ANSWERS);
        (Answers { to_write, hung_up: Arc::default() }, written)
    }

    /// Sends an answer. `false`: the client has hung up.
    pub async fn send(&self, response: Response) -> bool {
        self.to_write.send(response).await.is_ok()
    }

    /// Sends an answer from a thread that may block. `false`: the client has hung up.
    pub fn send_blocking(&self, response: Response) -> bool {
        self.to_write.blocking_send(response).is_ok()
    }

    pub fn note_hang_up(&self) {
        self.hung_up.store(true, Ordering::Release);
    }

    /// Whether the client sends nothing any more. It may still read the outcome of its request.
    pub fn has_hung_up(&self) -> bool {
        self.hung_up.load(Ordering::Acquire)
    }
}

/// The last answer to a request.
pub type Answered = Result<Response, ApiError>;
