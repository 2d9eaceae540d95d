//! The messages about terminals.

use serde::{Deserialize, Serialize};
use wire::parcel::{Message, Traits};

/// A flag in a request's number, above the kernel's 32 bits: the thread has SIGTTOU blocked or ignored, so
/// that being in the background does not hold it up.
pub const DESPITE_BACKGROUND: u64 = 1 << 32;

/// A guest's request on a terminal.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// A terminal request on an open file of home's.
    Ioctl {
        handle: u64,
        request: u64,
        /// The argument itself, for requests that take a number.
        value: u64,
        /// The bytes that the argument points to.
        bytes: Vec<u8>,
        /// Group and session at home of a caller that was forked away.
        caller: Option<(i32, i32)>,
    },
    /// tcsetpgrp(3).
    Foreground {
        /// The caller's PID at home.
        owner: i32,
        /// The terminal's handle in the home view.
        handle: u64,
        /// The group that is to be in the foreground.
        group: i32,
        /// The request with its flags of [`super::requests`].
        request: u64,
        /// Group and session at home of a caller that was forked away.
        caller: Option<(i32, i32)>,
    },
}

impl Message for Question {
    const NAME: &'static str = "terminal";

    fn traits(&self) -> Traits {
        if matches!(self, Question::Ioctl { .. }) { Traits::TRANSIENT } else { Traits::DEPUTY_CALL }
    }
}
