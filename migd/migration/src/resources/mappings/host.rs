//! Shared mappings of home's files. Home allows one while nobody elsewhere is in its way (`resources/mappings/home.rs`).

use super::messages::{Mapping, Notice, Question};
use crate::resources::interface::HostSide;
use crate::stay::Stay;
use crate::syscalls::descriptors::{self, handle_of, inode_of, with_copy};
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict};
use checkpoint::image::{Backing, ProcessImage};
use linux::seccomp::Call;
use linux::{file_identity, private_fds, proc};
use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use wire::parcel::Parcel;
use wire::session::ToHome;

/// Home's order to pause.
pub enum Order {
    /// Others wait for the files with these inode numbers.
    New(Vec<u64>),
    Answered,
}

/// The files that the guests map shared.
#[derive(Default)]
pub struct OnHost {
    /// The inode numbers of the files that are [`Mapping::Leased`]. Each program that a script starts maps the same ones.
    leased: Mutex<BTreeSet<u64>>,
    /// A guest has mapped a file of home's here, in order to write it.
    has_mapped: AtomicBool,
    pause: Mutex<Option<Order>>,
}

impl HostSide for OnHost {
    fn hear(&self, _: &Stay, notice: &Parcel) {
        match notice.open() {
            Some(Notice::Pause(inodes)) => *self.pause.lock() = Some(Order::New(inodes)),
            Some(Notice::Resume) => *self.pause.lock() = None,
            Some(Notice::Paused(_)) | None => {}
        }
    }

    fn arrive(&self, _: &[(i32, &ProcessImage)]) -> anyhow::Result<()> {
        self.leased.lock().clear();
        *self.pause.lock() = None;
        Ok(())
    }
}

impl Handler for OnHost {
    fn screen(&self, _: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        // No descriptor of a leased file is open for writing.
        let is_leased = || {
            inode_of(call.tid, call.args[4] as i32).is_some_and(|inode| self.leased.lock().contains(&inode))
        };
        let is_native = || !descriptors::concerns_home(call) || is_leased();
        (rule.what == What::Map).then(|| if is_native() { Verdict::NATIVE } else { Verdict::Ask(What::Map) })
    }

    fn decide(&self, calls: &Supervision, call: &Call, _: What) -> Outcome {
        calls.on_descriptor(call, |_, guest| self.map(call, guest, &*calls.hooks))
    }
}

impl OnHost {
    /// Whether a guest has begun to write a file through memory since the last call.
    pub fn take_has_mapped(&self) -> bool {
        self.has_mapped.swap(false, Ordering::AcqRel)
    }

    /// Whether home has ordered a pause.
    pub fn is_pause_ordered(&self) -> bool {
        self.pause.lock().is_some()
    }

    /// Sends home the pages of the files that others wait for, and tells it so. The guests are paused. `memory_holder`: a further task that
    /// has their memory.
    pub fn answer_pause(&self, stay: &Stay, memory_holder: Option<i32>) {
        let order = self.pause.lock().as_mut().map(|order| std::mem::replace(order, Order::Answered));
        let Some(Order::New(inodes)) = order else { return };
        let pids = stay.all_guests().into_iter().chain(memory_holder);
        let users: Vec<_> = pids.map(proc::live_tid).flat_map(|pid| uses_of(pid, &inodes)).collect();
        let mapped: BTreeMap<u64, &String> =
            users.iter().filter_map(|(inode, link)| Some((*inode, link.as_ref()?))).collect();
        // syncfs(2) would not wait for the pages of a FUSE file system.
        let sync = || private_fds::ask(|| mapped.values().try_for_each(|link| File::open(link)?.sync_data()));
        stay.tell(&match stay.view.get().map_or(Ok(()), |view| view.without_disk(sync)) {
            Ok(()) => {
                let is_used = |inode| users.iter().any(|(used, _)| *used == inode);
                ToHome::Resource(
                    Notice::Paused(inodes.iter().map(|&inode| (inode, is_used(inode))).collect()).into(),
                )
            }
            Err(error) => ToHome::Retreat { reason: format!("a mapped file was not written back: {error}") },
        });
    }

    /// Decides about an mmap(2) of a file with `MAP_SHARED`.
    fn map(&self, call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
        let fd = call.args[4];
        let handle = match handle_of(guest, fd) {
            Ok(handle) => handle,
            Err(outcome) => return outcome,
        };
        let retreat = match with_copy(guest, fd, |file| fcntl(file, FcntlArg::F_GETFL))
            .map(|flags| flags & libc::O_ACCMODE)
        {
            Ok(libc::O_RDONLY) => {
                Outcome::Retreat("mmap of a shared file that another process writes".into())
            }
            Ok(libc::O_RDWR) => {
                let retreat = Outcome::Retreat("mmap of a shared, writable file".into());
                // Such a descriptor has no cache, and older kernels cannot map it (`FUSE_DIRECT_IO_ALLOW_MMAP`).
                if linux::kernel::version() < (6, 7) {
                    return retreat;
                }
                self.has_mapped.store(true, Ordering::Release);
                retreat
            }
            // The kernel refuses the call.
            Ok(_) => return Outcome::NATIVE,
            Err(_) => return Outcome::Again,
        };
        match hooks.ask(Question::MayMap(handle)).map(|reply| reply.result) {
            Ok(answer) if answer == Mapping::Guarded as i64 => {}
            Ok(answer) if answer == Mapping::Leased as i64 => {
                self.leased.lock().extend(inode_of(call.tid, fd as i32));
            }
            Ok(_) => return retreat,
            Err(_) => return Outcome::Again,
        }
        hooks.view().inspect(|view| view.prepare_mapping(call.tid, fd as i32));
        Outcome::NATIVE
    }
}

/// Those of these inode numbers whose files a process has mapped shared, each with a link to the file. Open files follow without
/// one, as an mmap(2) may be under way.
fn uses_of(pid: i32, inodes: &[u64]) -> Vec<(u64, Option<String>)> {
    let vmas = proc::maps::parse(&proc::read(pid, "maps").unwrap_or_default());
    let home = homefs::device_of(pid).ok();
    let mapped = vmas.iter().filter_map(|vma| match &vma.backing {
        Backing::File(file) if vma.shared && Some(file.dev) == home => {
            Some((file.ino, Some(format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end))))
        }
        _ => None,
    });
    let open = |fd| Some((file_identity::of(format!("/proc/{pid}/fd/{fd}").as_ref()).ok()?.ino, None));
    mapped
        .chain(proc::fds(pid).into_iter().filter_map(open))
        .filter(|(inode, _)| inodes.contains(inode))
        .collect()
}
