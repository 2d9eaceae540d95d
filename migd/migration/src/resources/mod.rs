//! The kinds of things that a job has beside its memory, and that need care while it is away.
//!
//! Each folder has the messages of one resource, its state at home (`AtHome`, a [`HomeSide`]), and its state on the host (`OnHost`, a
//! [`HostSide`]). The two shepherds call these at each phase of a move, without knowing what they are.

pub mod address;
pub mod checkpoints;
pub mod files;
pub mod folders;
pub mod interface;
mod ipc;
pub mod locks;
mod mappings;
pub mod processes;
pub mod sockets;
pub mod system;
pub mod terminal;

use crate::syscalls::Handler;
use interface::{HomeSide, HostSide};
use std::sync::Arc;

macro_rules! resources {
    ($($name:ident),*) => {
        /// The state of all resources at home.
        #[derive(Default)]
        pub struct HomeResources {
            $(pub $name: $name::AtHome),*
        }

        impl HomeResources {
            pub fn each(&mut self) -> impl Iterator<Item = &mut dyn HomeSide> {
                [$(&mut self.$name as &mut dyn HomeSide),*].into_iter()
            }
        }

        /// The state of all resources on a host.
        #[derive(Default)]
        pub struct HostResources {
            $(pub $name: Arc<$name::OnHost>),*
        }

        impl HostResources {
            pub fn each(&self) -> impl Iterator<Item = &dyn HostSide> {
                [$(&*self.$name as &dyn HostSide),*].into_iter()
            }

            /// The handlers for a supervisor.
            pub fn handlers(&self) -> Vec<Arc<dyn Handler>> {
                vec![$(self.$name.clone()),*]
            }
        }
    };
}

// Hooks run in this order, and the first handler that wants a call gets it. Checkpoints come first, so that their standby ends before
// any descriptor is closed.
resources!(checkpoints, folders, files, locks, address, sockets, terminal, ipc, mappings, processes, system);
