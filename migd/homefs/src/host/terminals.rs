//! Answers a guest that asks whether one of home's files is a [terminal](crate::terminal).

use std::io;
use std::sync::atomic::Ordering;

use linux::process_vm;
use nix::errno::Errno;

use super::{HostView, Request};
use crate::abi::{InHeader, Reply, bare_reply};
use crate::terminal::{TerminalTest, WITH_TERMINAL_TESTS};

impl HostView {
    /// Refuses the request, or sends it home if the file may be a terminal.
    pub(super) fn test_terminal(
        &self,
        header: &InHeader,
        frame: &[u8],
        test: TerminalTest,
    ) -> io::Result<()> {
        let mut table = self.table();
        let may_be = table.streams.contains_key(&test.handle) && !table.no_terminals.contains(&test.handle);
        if !may_be || self.wire.version() < WITH_TERMINAL_TESTS {
            drop(table);
            return self.write(&bare_reply(header.unique, -libc::ENOTTY));
        }
        let (tid, opcode, node) = (header.pid as i32, header.opcode, header.nodeid);
        let request = Request { tid, opcode, node, terminal_test: Some(test), ..Request::default() };
        table.requests.insert(header.unique, request);
        drop(table);
        match self.refusing.load(Ordering::SeqCst) {
            true => Err(Errno::ENOTCONN.into()),
            false => self.wire.send(frame),
        }
    }

    /// Gives the thread `tid` the `result` that home has sent, or its `error`.
    pub(super) fn answer_terminal_test(
        &self,
        (unique, tid): (u64, i32),
        test: TerminalTest,
        error: i32,
        result: &[u8],
    ) -> io::Result<()> {
        if error == -libc::ENOTTY {
            self.table().no_terminals.insert(test.handle);
        }
        // Home is trusted only so far: no more is written than the program expects.
        if error != 0 || result.len() != test.length {
            let error = if (-511..0).contains(&error) { error } else { -libc::EIO };
            return self.write(&bare_reply(unique, error));
        }
        let mut reply = Reply::empty();
        // `struct fuse_ioctl_out`: the call returns 0, and nothing is to be tried again.
        reply.bytes(&[0; 16]);
        if test.is_sized {
            reply.bytes(result);
            return self.write(reply.finish(unique, 0));
        }
        // The guest's page may be one of a file, whose bytes the calling thread has to bring.
        let (view, result) = (self.weak.clone(), result.to_vec());
        let fill = move || {
            let Some(view) = view.upgrade() else { return };
            let answered = match process_vm::write(tid, test.address, &result) {
                Ok(()) => view.write(reply.finish(unique, 0)),
                Err(_) => view.write(&bare_reply(unique, -libc::EFAULT)),
            };
            if let Err(error) = answered {
                tracing::error!(%error, "an answer to the kernel was refused");
            }
        };
        match self.terminal_results.soon(Box::new(fill)) {
            true => Ok(()),
            false => self.write(&bare_reply(unique, -libc::ENOMEM)),
        }
    }
}
