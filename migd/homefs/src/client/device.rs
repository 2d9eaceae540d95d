//! `/dev/fuse`: replies and notices for the kernel.

use crate::proto::fuse::{Answer, OutHeader};
use parking_lot::RwLock;
use std::fs::File;
use std::io::{IoSlice, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use zerocopy::IntoBytes;

/// The device, until it is closed. With its last descriptor, the kernel fails all requests.
pub struct Device(RwLock<Option<Arc<File>>>);

impl Device {
    pub fn new(device: OwnedFd) -> Device {
        Device(RwLock::new(Some(Arc::new(device.into()))))
    }

    pub fn file(&self) -> Option<Arc<File>> {
        self.0.read().clone()
    }

    pub fn close(&self) {
        *self.0.write() = None;
    }

    /// Answers a request. `false`: it has ended already.
    pub fn reply(&self, unique: u64, result: Answer<&[u8]>) -> bool {
        match result {
            Ok(body) => self.write(unique, 0, body),
            // The kernel would refuse any other number without ending the request (`fuse_dev_do_write`, fs/fuse/dev.c).
            Err(errno) if (1..512).contains(&(errno as i32)) => self.write(unique, -(errno as i32), &[]),
            Err(_) => self.write(unique, -libc::EIO, &[]),
        }
    }

    /// Gives a notice of [`crate::proto::fuse::notify`]. The kernel may have forgotten what it is about.
    pub fn notify(&self, code: i32, body: &[u8]) {
        self.write(0, code, body);
    }

    fn write(&self, unique: u64, error: i32, body: &[u8]) -> bool {
        let Some(device) = self.file() else { return false };
        let header = OutHeader { len: (size_of::<OutHeader>() + body.len()) as u32, error, unique };
        // The device takes a frame whole or not at all.
        let written = (&*device).write_vectored(&[IoSlice::new(header.as_bytes()), IoSlice::new(body)]);
        if let Err(error) = &written
            && !matches!(
                error.raw_os_error(),
                Some(libc::ENOENT | libc::ENODEV | libc::ENOTCONN | libc::EPERM)
            )
        {
            tracing::error!(%error, unique, "the kernel has refused a reply about home's files");
        }
        written.is_ok()
    }
}
