//! Ends calls of connect(2) that a freeze has interrupted, if the connection was made meanwhile.
//!
//! The kernel remembers that a call has begun the connection (`SS_CONNECTING`, `__inet_stream_connect` in
//! net/ipv4/af_inet.c): the same call, made again, succeeds. A restored socket does not remember that, and would
//! answer `EISCONN`. So the image records that the call has succeeded.

use crate::image::ProcessImage;
use crate::image::sockets::Peer;
use crate::tracee::restart;
use linux::ptrace::Regs;
use std::collections::BTreeSet;

/// Ends the calls whose connections are in the first image.
pub fn end_calls(images: &mut [ProcessImage]) {
    let Some(first) = images.first() else { return };
    let of_ip = first.files.sockets.iter().filter(|socket| socket.family != libc::AF_UNIX);
    let connected = of_ip.filter(|socket| socket.kind == libc::SOCK_STREAM && socket.peer != Peer::None);
    let connected = connected.map(|socket| socket.ino).collect();
    end_calls_on(images, &connected);
}

/// Ends the calls on the sockets with these inode numbers.
pub fn end_calls_on(images: &mut [ProcessImage], connected: &BTreeSet<u64>) {
    if connected.is_empty() {
        return;
    }
    for image in images {
        let files = &image.files;
        let is_connected = |fd: u64| {
            let fd = files.fds.iter().find(|known| known.fd as u64 == fd);
            let file = fd.and_then(|fd| files.files.get(fd.file as usize));
            file.is_some_and(|file| connected.contains(&file.stat.1))
        };
        for thread in &mut image.threads {
            let Ok(words) = thread.regs.as_slice().try_into() else { continue };
            let mut regs = Regs(words);
            let connects = regs.orig_rax() == libc::SYS_connect as u64 && restart::is_interrupted(&regs);
            if connects && is_connected(regs.rdi() & 0xffff_ffff) {
                regs.set_rax(0);
                regs.set_orig_rax(u64::MAX);
                thread.regs = regs.0.to_vec();
            }
        }
    }
}
