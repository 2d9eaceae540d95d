//! Interfaces of the Linux kernel, one file each, and parsers of `/proc`. No other crate uses `unsafe`.
//!
//! The folders sort the files by topic. Every module is named from the root: `linux::statx`.

pub mod bpf;
pub mod control_groups;
mod descriptors;
mod files;
pub mod gpus;
mod memory;
pub mod namespaces;
mod network;
pub mod proc;
mod processes;
mod security;
mod system;
mod terminals;

pub use bpf::vm_flags;
pub use descriptors::{
    close_range, epoll, fanotify, fd, file_owner, inotify, message_queue, pipe, recorder, rw_flags, signalfd,
    statx, stdio, timerfd, uring,
};
pub use files::{
    dirents, file_handle, file_identity, file_lock, file_system, fuse_device, in_root, mounts, path_call,
    private_fds, quota, renumbering, stat_cache, stat_sites, xattr,
};
pub use memory::{
    huge_pages, pagemap_scan, process_vm, read_ahead, semaphore, shared_memory, soft_dirty, userfaultfd,
};
pub use network::{
    loopback, netdevice, sock_diag, socket, socket_address, socket_group, socket_message, tap,
};
pub use proc::mapping;
pub use processes::{
    exclusive_cpus, exit_status, fork, kcmp, next_pid, ptrace, rlimit, sched, sigpipe, spawn, task_events,
    thread_kick, time_namespace, wait,
};
pub use security::{act_as, as_user, keys, landlock, rights, seccomp};
pub use system::{cpuid, heap, kernel, local_time, threads};
pub use terminals::{pty, pty_queues, terminal_ioctl};
