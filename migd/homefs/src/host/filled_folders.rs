//! The attributes of a folder that a guest [fills](super::makers) and looks at before each new file, as unzip(1) and Python do.
//!
//! Each new file changes the folder's times, and only home knows these. So the host repeats home's last answer for a moment, with times
//! that are a nanosecond later for each early change. They always show a change, and are never later than the true ones. As in
//! [`super::fresh`], the answer ends with any word of home's that guests can hear.

use std::time::{Duration, Instant};

use super::fresh::LASTS;
use crate::abi::{InHeader, OUT_HEADER, add_to_times, put_header};

/// Home's answer to a thread's stat(2) of a folder.
pub struct FilledFolder {
    thread: u32,
    /// `struct fuse_attr_out`, and the numbers of [`crate::home_stat::HomeStat`].
    body: Vec<u8>,
    /// [`super::fresh::Fresh::news`] with that answer, and its time.
    news: u64,
    told: Instant,
}

impl FilledFolder {
    /// Keeps an answer that has just come.
    pub fn new(thread: u32, body: &[u8], news: u64) -> FilledFolder {
        FilledFolder { thread, body: body.to_vec(), news, told: Instant::now() }
    }

    /// Notes that a file is made, renamed or removed ahead.
    pub fn change(&mut self) {
        if let Some(attributes) = self.body.get_mut(16..).and_then(<[u8]>::first_chunk_mut) {
            add_to_times(attributes, Duration::from_nanos(1));
        }
    }

    /// The reply to the GETATTR of a stat(2).
    pub fn answer(&self, header: &InHeader, news: u64) -> Option<Vec<u8>> {
        ((self.thread, self.news) == (header.pid, news) && self.told.elapsed() < LASTS).then_some(())?;
        let mut reply = [&[0; OUT_HEADER], &self.body[..]].concat();
        put_header(&mut reply, header.unique, 0);
        Some(reply)
    }
}
