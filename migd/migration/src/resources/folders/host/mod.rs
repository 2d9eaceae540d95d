//! The host's part: the proof that it has home's folders, and the calls in them that need home.

mod leaving;
mod locks;
mod robust;
mod twins;
mod written;

pub use robust::spare_mutexes;
pub use written::ClosedFiles;

use super::caches::Loose;
use crate::resources::files::host::flush;
use crate::resources::interface::HostSide;
use crate::resources::locks::is_about_locks;
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict, deputy_calls};
use api::Blocker;
use checkpoint::image::{Backing, FileKind, ProcessImage};
use linux::rights::Rights;
use linux::seccomp::Call;
use linux::{file_owner, mounts, proc};
use machine::shared_folder::Folder;
use parking_lot::Mutex;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use twins::Twins;
use wire::folders::{self, Folders, Offer};

/// The outcome of home's offer.
struct Agreed {
    offer: Offer,
    verdict: folders::Verdict,
    user: Rights,
}

#[derive(Default)]
pub struct OnHost {
    /// Unset if no folder was offered.
    agreed: OnceLock<Agreed>,
    twins: Arc<Mutex<Twins>>,
    /// The last execve(2) before which home has heard of all closes.
    cleared: AtomicU64,
}

impl OnHost {
    /// Compares the offered folders with this node's, which has these `names` in its settings. Returns a copy of the mount of each one that
    /// is the same.
    pub fn accept(&self, offer: &Offer, names: &[PathBuf]) -> (folders::Verdict, Vec<OwnedFd>) {
        let (mut verdict, mut copies) = (folders::Verdict::default(), Vec::new());
        let Some(user) = offer.user.as_ref().filter(|_| !offer.folders.is_empty()).map(Rights::of) else {
            return (verdict, copies);
        };
        let mount = |homes: &Folder| {
            if !names.contains(&homes.name) {
                return Err("it is not in the setting `shared`".to_string());
            }
            Folder::find(&homes.name, &user)?.prove_same(homes)?;
            if offer.has_locks && !twins::tells_closes(homes) {
                return Err(
                    "the job has locks, and this kernel does not tell when their files are closed".into()
                );
            }
            Loose::of(&Folders(vec![homes.clone()])).refresh(&user)?;
            mounts::without_privileges(&homes.path).map_err(|errno| format!("it cannot be mounted: {errno}"))
        };
        for folder in &offer.folders.0 {
            match mount(folder) {
                Ok(copy) => {
                    copies.push(copy);
                    verdict.used.0.push(folder.clone());
                }
                Err(why) => verdict.refused.push((folder.name.clone(), why)),
            }
        }
        let _ = self.agreed.set(Agreed { offer: offer.clone(), verdict: verdict.clone(), user });
        (verdict, copies)
    }

    /// The folders that the guests use directly; `None` if there is none.
    pub fn used(&self) -> Option<&Folders> {
        self.agreed.get().map(|agreed| &agreed.verdict.used).filter(|used| !used.is_empty())
    }

    /// Has home close the twins that the guests do not need, now and whenever they close a file. The guests are about to run.
    pub fn begin(&self, hooks: Arc<dyn SupervisorHooks>) {
        if let Some(agreed) = self.agreed.get() {
            // The last host's twins may have become files that this one has open at home, whose close must end their locks.
            if agreed.offer.are_in_use {
                self.twins.lock().tell_needed(&*hooks);
            }
            twins::watch(&self.twins, hooks);
        }
    }

    /// The folder of the file that is a call's first argument.
    fn folder_of(&self, call: &Call) -> Option<&Folder> {
        self.used()?.of(&proc::link(call.tid, &format!("fd/{}", call.args[0] as i32)).ok()?)
    }

    /// Writes all folders to their disks, and then those of home.
    fn sync(&self, calls: &Supervision, call: &Call) -> Outcome {
        if let Some(Agreed { verdict, user, .. }) = self.agreed.get() {
            let sync = |folder: &Folder| nix::unistd::syncfs(std::fs::File::open(&folder.path).ok()?).ok();
            if !user.act(|| verdict.used.0.iter().all(|folder| sync(folder).is_some())).unwrap_or(false) {
                return deputy_calls::retreat(call);
            }
        }
        calls.on_descriptor(call, |_, guest| flush(call, guest, &*calls.hooks))
    }
}

impl HostSide for OnHost {
    fn admit(&self, node: &str, images: &mut [ProcessImage]) -> Vec<Blocker> {
        let Some(Agreed { offer, verdict, user }) = self.agreed.get() else { return Vec::new() };
        for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
            if let (FileKind::Twin { handle, .. }, None) = (&file.kind, verdict.used.of(&file.link)) {
                file.kind = FileKind::Foreign { handle: *handle };
            }
        }
        // Home guards a shared mapping only if it has seen it made.
        let is_mapped = |name: &PathBuf| {
            images.iter().flat_map(|image| &image.mm.vmas).any(|vma| match &vma.backing {
                Backing::File(file) if vma.shared => {
                    offer.folders.of(&file.path).is_some_and(|it| it.name == *name)
                }
                _ => false,
            })
        };
        let lacking = verdict.refused.iter().filter(|(name, _)| offer.are_in_use && is_mapped(name));
        let lacking = lacking.map(|(name, why)| {
            format!("a file of {} is mapped shared, and on {node} {why}: move it home first", name.display())
        });
        let reasons = lacking.chain(Loose::of(&verdict.used).refresh(user).err());
        reasons.map(|what| Blocker { kind: "mapping".into(), what }).collect()
    }

    fn arrive(&self, guests: &[(i32, &ProcessImage)]) -> anyhow::Result<()> {
        self.agreed.get().map_or(Ok(()), |agreed| self.twins.lock().bring(guests, &agreed.user))
    }

    fn has_untold_closes(&self) -> bool {
        self.used().is_some() && self.twins.try_lock().is_some_and(|mut twins| twins.has_news())
    }

    fn await_closes(&self, hooks: &dyn SupervisorHooks, deadline: Instant) {
        self.twins.try_lock_until(deadline).map(|mut twins| twins.tell_closes(hooks));
    }
}

impl Handler for OnHost {
    fn screen(&self, _: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        let used = self.used()?;
        let command = call.args[1] as i32;
        match rule.what {
            What::Lock if is_about_locks(call) => self.folder_of(call).map(|_| Verdict::Ask(What::Lock)),
            // The signal of a locked file is its tag.
            What::Lock if command == file_owner::F_GETSIG => {
                self.folder_of(call).map(|_| Verdict::Now(deputy_calls::retreat(call)))
            }
            What::Flush if call.nr == libc::SYS_sync && used.any_is_writable() => {
                Some(Verdict::Ask(What::Flush))
            }
            // A file that home still has open for writing cannot be run.
            What::Exec
                if self.cleared.load(Ordering::Acquire) != call.id
                    && self.twins.try_lock().is_none_or(|mut twins| twins.has_news()) =>
            {
                Some(Verdict::Ask(What::Exec))
            }
            _ => None,
        }
    }

    fn decide(&self, calls: &Supervision, call: &Call, what: What) -> Outcome {
        match (what, self.folder_of(call)) {
            (What::Flush, _) => self.sync(calls, call),
            (What::Exec, _) => {
                let is_told = self.twins.lock().tell_closes(&*calls.hooks);
                match is_told {
                    true => self.cleared.store(call.id, Ordering::Release),
                    false => std::thread::sleep(twins::LOOK_EVERY),
                }
                Outcome::Anew
            }
            (_, Some(folder)) => self.lock(calls, call, folder),
            // Another thread has closed the file.
            (_, None) => Outcome::Anew,
        }
    }
}
