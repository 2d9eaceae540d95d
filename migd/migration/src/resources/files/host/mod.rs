//! The calls of guests on open files of home's.

mod copies;
mod file_system;
mod links;
pub mod shared;
mod watches;

pub use file_system::flush;
pub use shared::OnHost;

use super::messages::Notice;
use crate::resources::interface::HostSide;
use crate::stay::Stay;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict, descriptors};
use linux::seccomp::Call;
use std::os::fd::AsFd;
use wire::parcel::Parcel;

impl HostSide for OnHost {
    fn hear(&self, stay: &Stay, notice: &Parcel) {
        if let Some(Notice::Shared(reported, files)) = notice.open() {
            stay.left_at_home.lock().reported = reported;
            self.set(&files);
        }
    }
}

impl Handler for OnHost {
    fn screen(&self, calls: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        const CONTROLS: [i32; 3] = [libc::F_GETPIPE_SZ, libc::F_SETPIPE_SZ, libc::F_ADD_SEALS];
        let (hooks, ask) = (&*calls.hooks, Verdict::Ask(rule.what));
        Some(match rule.what {
            what if what == What::Position || shared::is_about_flags(call) => {
                match shared::may_concern_others(call, self) {
                    true => Verdict::Ask(What::Position),
                    false => Verdict::NATIVE,
                }
            }
            What::Link => Verdict::Now(links::link(call)),
            What::Splice | What::CopyBytes
                if !descriptors::concerns_home(call) || copies::is_ready_to_copy(call, hooks, self) =>
            {
                Verdict::NATIVE
            }
            What::FileSystem if file_system::names_nothing(call) => Verdict::NATIVE,
            What::FileSystem => file_system::describe_again(call, hooks).map_or(ask, Verdict::Now),
            What::Lock if call.nr == libc::SYS_fcntl && CONTROLS.contains(&(call.args[1] as i32)) => ask,
            What::Splice | What::CopyBytes | What::NewWatcher | What::Watch | What::Flush => ask,
            _ => return None,
        })
    }

    fn decide(&self, calls: &Supervision, call: &Call, what: What) -> Outcome {
        let hooks = &*calls.hooks;
        match what {
            What::FileSystem => file_system::describe(call, hooks),
            What::NewWatcher => watches::make(call, calls.listener.as_fd(), hooks),
            _ => calls.on_descriptor(call, |name, guest| match what {
                What::Flush => file_system::flush(call, guest, hooks),
                What::Watch => calls.once(call, || watches::decide(call, name, guest, hooks)),
                What::Lock => copies::control(call, name, guest, hooks),
                What::Position if call.nr == libc::SYS_lseek => {
                    calls.once(call, || shared::decide(call, name, guest, hooks, self))
                }
                What::Position => shared::decide(call, name, guest, hooks, self),
                _ => match shared::prepare_copy(call, name, guest, hooks, self) {
                    Ok(()) if what == What::Splice => copies::splice(call, name, guest, hooks),
                    Ok(()) => copies::copy(call, name, guest, hooks),
                    Err(outcome) => outcome,
                },
            }),
        }
    }
}
