//! The sandbox of a guest: namespaces, a root and a PID 1 on the host node, in which the guests of one subtree live.
//!
//! The host shepherd starts `migd shepherd guest-init` (a fresh process with one thread, as it forks) with a
//! socket as standard input and `/dev/fuse` as standard output, and serves the other end of that device
//! itself.
//!
//! ```text
//! host shepherd ── guest-init ── PID 1 of the sandbox ── the guest's leader
//!                  mounts, waits                       (process group of its own)
//! ```
//!
//! | file | what |
//! |---|---|
//! | `handle`, `children` | the shepherd's handle |
//! | `protocol` | messages between shepherd and sandbox |
//! | `namespaces`, `mounts` | names, clocks, network; `/`, `/dev`, `/proc` |
//! | `numbering` | the PIDs of new tasks |
//! | `ancestors` | processes that have the PIDs of the guests' ancestors at home |
//! | `expected` | processes that exist before the rest of their state is known |
//! | `family` | the guests' processes: parents, sessions, groups, zombies |
//! | `files` | the guests' descriptors |
//! | `write_back` | sends home what guests write into mapped files |
//! | `init` | PID 1: starts the leader, reaps, reports |
//! | `first` | an inner namespace for a guest that is PID 1 itself |
//!
//! guest-init starts with the shepherd. While home and the shepherd greet each other, it makes the namespaces, PID 1, and
//! the mounts that are the same for all guests. Then it waits to hear whose sandbox it is.
//!
//! The sandbox rebuilds no process. The leader that it starts has the right PID, files and parent, and runs
//! nothing; [`checkpoint::restore`](checkpoint) fills it from outside.
//!
//! When the shepherd dies, everything in the sandbox dies: guest-init and PID 1 ask for SIGKILL at their
//! parent's death, PID 1 leaves when its socket closes, and the kernel ends a PID namespace with its PID 1.

mod ancestors;
mod children;
mod expected;
mod family;
mod files;
mod first;
mod guard;
mod handle;
mod init;
mod mounts;
mod namespaces;
mod numbering;
mod protocol;
mod sessions;
mod write_back;

pub use expected::{OTHER_RELATIONS, most_descriptors, orders_at};
pub use family::join_groups;
pub use files::slave_name;
pub use files::to_open as files_to_open;
pub use handle::{Sandbox, SandboxError};
pub use init::main;
pub use mounts::{UNCOVERED, proc_of};
