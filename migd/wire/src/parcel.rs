//! The messages of resources. Each resource has types of its own, which the shepherds carry without knowing them.

use checkpoint::image::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A message of one resource.
pub trait Message: Serialize + DeserializeOwned {
    /// Tells this type of message from all others.
    const NAME: &'static str;

    /// How the shepherds must treat it, if it is a guest's question.
    fn traits(&self) -> Traits {
        Traits::NONE
    }
}

/// What the shepherds have to know of a guest's question.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Traits {
    /// Another process can notice it. So the guest's earlier writes and closes must reach home first.
    pub is_visible: bool,
    /// A deputy makes a call for it, or home does in a deputy's name. Neither happens in the freeze of a move.
    pub needs_deputy: bool,
    /// The asker cannot be frozen before home has answered, as its call must not be repeated.
    pub holds_freeze: bool,
    /// It leaves nothing at home that outlasts the guest, so the sandbox can serve another program.
    pub leaves_nothing: bool,
    /// It gives up a lock or an address. Home answers it also while it waits for the end of a killed guest.
    pub releases: bool,
    /// A file that the guests have closed may be in its way, so home closes those first.
    pub follows_closes: bool,
}

impl Traits {
    pub const NONE: Traits = Traits {
        is_visible: false,
        needs_deputy: false,
        holds_freeze: false,
        leaves_nothing: false,
        releases: false,
        follows_closes: false,
    };

    /// Those of a call that a deputy makes for its guest.
    pub const DEPUTY_CALL: Traits = Traits { is_visible: true, needs_deputy: true, ..Traits::NONE };

    /// Those of a question that leaves nothing at home.
    pub const TRANSIENT: Traits = Traits { leaves_nothing: true, ..Traits::NONE };
}

/// A [`Message`] on its way.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Parcel {
    name: String,
    /// See [`Message::traits`].
    pub traits: Traits,
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
}

impl<M: Message> From<M> for Parcel {
    fn from(message: M) -> Parcel {
        let bytes =
            codec::encode(&message).inspect_err(|error| tracing::error!(%error, "a message is too large"));
        Parcel { name: M::NAME.into(), traits: message.traits(), bytes: bytes.unwrap_or_default() }
    }
}

impl Parcel {
    /// A question that no resource takes. As home answers in order, its refusal shows that all earlier ones are done.
    pub fn barrier() -> Parcel {
        Parcel { name: String::new(), traits: Traits::TRANSIENT, bytes: Vec::new() }
    }

    /// The message, if it is of this type.
    pub fn open<M: Message>(&self) -> Option<M> {
        let decoded = (self.name == M::NAME).then(|| codec::decode(&self.bytes))?;
        decoded.inspect_err(|error| tracing::warn!(%error, self.name, "a message is not understood")).ok()
    }
}
