//! Descriptors, and the kernel objects that exist only behind one.

pub mod close_range;
pub mod epoll;
pub mod fanotify;
pub mod fd;
pub mod file_owner;
pub mod inotify;
pub mod message_queue;
pub mod pipe;
pub mod recorder;
pub mod rw_flags;
pub mod signalfd;
pub mod statx;
pub mod stdio;
pub mod timerfd;
pub mod uring;
