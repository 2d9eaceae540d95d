//! Home's message about sockets. The guests' questions are in [`net::requests`].

use serde::{Deserialize, Serialize};
use wire::parcel::Message;

/// Tells the target of a move, before its stream, that sockets of the job stay at home.
#[derive(Serialize, Deserialize)]
pub struct SocketsStay;

impl Message for SocketsStay {
    const NAME: &'static str = "sockets stay";
}
