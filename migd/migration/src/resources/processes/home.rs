//! The processes of a job at home.

use super::messages::{DeputyCall, IdentityQuestion, Question};
use super::new_pids::NewPids;
use crate::error::MoveError;
use crate::job::deputies::leaders::fork_order;
use crate::job::{HomeArgs, Job, Place, record};
use crate::preflight::Inventories;
use crate::resources::interface::{Answered, Asked, HomeSide};
use anyhow::Result;
use checkpoint::inspect::tree;
use linux::fd::pidfd_open;
use linux::namespaces::{PidNamespace, inner_group, inner_id, inner_parent, inner_session};
use linux::proc::status::Owner;
use machine::process::{self, process_group};
use nix::errno::Errno;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;
use wire::control::HomeEvent;
use wire::sandbox::{Blocks, ProcessIds, SandboxEvent};
use wire::session::{AT_HOME_ONLY, Reply, ToHome, ToHost};

/// The calls that a host may have a deputy make. None of them takes an address, or waits.
const PLAIN: [i64; 8] = [
    libc::SYS_kill,
    libc::SYS_tgkill,
    libc::SYS_getpriority,
    libc::SYS_setpriority,
    libc::SYS_ioprio_get,
    libc::SYS_ioprio_set,
    libc::SYS_setpgid,
    libc::SYS_setsid,
];

/// What home knows of the job's processes beside their deputies.
#[derive(Default)]
pub struct AtHome {
    pub new_pids: NewPids,
    /// Host and domain name that the host was told.
    names: Option<(Vec<u8>, Vec<u8>)>,
    /// The parent of the first deputy. The pidfd becomes readable when the parent ends.
    parent: Option<(i32, Option<OwnedFd>)>,
    /// The processes that share writable memory, and the connection of the host that has told so.
    joined: (u64, BTreeSet<i32>),
}

impl HomeSide for AtHome {
    fn prepare(&mut self, job: &Job, _: &Inventories) -> Result<(), MoveError> {
        let is_roots = || checkpoint::deputy::rights::of(job.top.pid).is_ok_and(|creds| creds.owner().0 == 0);
        match linux::next_pid::open_counter() {
            Err(error) if job.top.numbers.is_ours() && !is_roots() => {
                let what = format!(
                    "its children could not come home, as {} cannot be written: {error}",
                    linux::next_pid::LAST
                );
                Err(MoveError::Blocked(vec![api::Blocker { kind: "kernel".into(), what }]))
            }
            _ => Ok(()),
        }
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        let reply = match asked.question.open()? {
            Question::Identity(question) => {
                identity(asked.pid, &job.top.numbers, question).map(Reply::number)
            }
            Question::HasStrangers(group) => Ok(Reply::number(has_strangers(job, group))),
            Question::Deputy(owner, call) => call_deputy(job, owner, call),
        };
        Some(reply.map(Some))
    }

    fn attend(&mut self, job: &mut Job) {
        self.attend_surroundings(job);
        self.new_pids.keep_clear(process::pid_max(), &job.top.numbers);
    }

    fn release(&mut self, _: &mut Job) {
        (self.parent, self.names) = (None, None);
    }
}

impl AtHome {
    pub fn new(args: &HomeArgs) -> AtHome {
        AtHome { new_pids: NewPids::new(&record::file_of_pids(&args.record)), ..AtHome::default() }
    }

    /// A descriptor that becomes readable when the parent of the first deputy ends.
    pub fn parents_end(&self) -> Option<BorrowedFd<'_>> {
        self.parent.as_ref()?.1.as_ref().map(AsFd::as_fd)
    }

    /// Takes the host's messages about processes that end none of them.
    pub fn follow(&mut self, job: &mut Job, message: ToHome) {
        let Place::Away(away) = &mut job.place else { return };
        match message {
            ToHome::Joined(pids) => self.joined = (away.host.number, pids),
            ToHome::Stat { pid, cpu_ms, rss_bytes, common_bytes, state, runnable } => {
                let Some(outer) = away.numbers.outer(pid) else { return };
                let [home_calls, home_bytes] = away.host.traffic.of_one(away.members.len());
                let is_joined = self.joined.0 == away.host.number && self.joined.1.contains(&pid);
                job.daemon.send(&HomeEvent::GuestStat {
                    pid: outer,
                    cpu_ms,
                    rss_bytes,
                    common_bytes,
                    is_joined,
                    state,
                    runnable,
                    home_calls,
                    home_bytes,
                });
            }
            ToHome::Effort { requests, runnable, fed } => {
                let [calls, bytes] = [&away.host.traffic.calls, &away.host.traffic.bytes]
                    .map(|count| count.load(Ordering::Relaxed));
                let fed = fed.into_iter().filter_map(|pid| away.numbers.outer(pid)).collect();
                job.daemon.send(&HomeEvent::Effort { requests, calls, bytes, runnable, fed });
            }
            ToHome::Used { cpu_ms } => _ = job.daemon.send(&HomeEvent::Used { cpu_ms }),
            ToHome::Event(SandboxEvent::WantsPids) => {
                _ = away.host.tell(&ToHost::Pids(Blocks::Next(
                    self.new_pids.further(process::pid_max(), &away.numbers),
                )))
            }
            ToHome::Event(SandboxEvent::PidsUnused { first }) => self.new_pids.release(first),
            ToHome::StartTimeSeen { pid } => {
                away.member(pid).into_iter().for_each(|one| one.is_watched = true)
            }
            ToHome::Executes { pid } => away.member(pid).into_iter().for_each(|one| one.forked = true),
            ToHome::Forked(all) => forked(job, &all),
            _ => {}
        }
    }

    /// Tells the host when something changes at home that a guest sees: the names of the node, or the guest's
    /// parent. When a parent has ended, the kernel has given the deputy another one, and the host does the
    /// same with the guest.
    fn attend_surroundings(&mut self, job: &Job) {
        let Place::Away(away) = &job.place else { return };
        let names = process::utsname();
        if self.names.as_ref() != Some(&names) {
            let (host, domain) = names.clone();
            let _ = away.host.tell(&ToHost::Names { host, domain });
            self.names = Some(names);
        }
        let Some(now) = process::parent(job.top.pid) else { return self.parent = None };
        if self.parent.as_ref().is_some_and(|(known, _)| *known == now) {
            return;
        }
        // The first parent is told too: it may have changed since the guest left.
        let pidfd = if now > 1 { pidfd_open(now).ok() } else { None };
        self.parent = Some((now, pidfd));
        let _ = away.host.tell(&ToHost::Parent { pid: inner_parent(job.top.pid).unwrap_or(0) });
    }
}

/// Has the deputy `owner` make a call.
fn call_deputy(job: &mut Job, owner: i32, call: DeputyCall) -> Result<Reply, Errno> {
    let Place::Away(away) = &mut job.place else { return Err(Errno::EINTR) };
    match call {
        DeputyCall::Plain(nr, _) if !PLAIN.contains(&nr) => Err(Errno::ENOSYS),
        DeputyCall::Plain(libc::SYS_kill, [target, ..])
            if Some((target as i32).wrapping_neg()) == away.outer_pid(owner).and_then(inner_group) =>
        {
            Err(AT_HOME_ONLY)
        }
        DeputyCall::Plain(nr, args) => {
            if [libc::SYS_setpgid, libc::SYS_setsid].contains(&nr) {
                job.witnesses.look_again();
            }
            away.have_done(owner, |deputy| deputy.call(nr, args))
        }
        DeputyCall::Queue(target, signal, info) => {
            let info = info.as_slice().try_into().map_err(|_| Errno::EINVAL)?;
            away.have_done(owner, |deputy| deputy.queue_signal(target, signal, info))
        }
        DeputyCall::Setting(call) => {
            let (addresses, mut bytes) = (call.addresses().ok_or(Errno::ENOSYS)?, call.bytes.clone());
            let Reply { result, .. } =
                away.have_done(owner, |deputy| deputy.call_with(call.nr, call.args, &addresses, &mut bytes))?;
            Ok(Reply { result, bytes })
        }
    }
}

/// Whether a group has a process that is not of the job.
pub fn has_strangers(job: &Job, group: i32) -> bool {
    let Place::Away(away) = &job.place else { return true };
    let Some(group) = away.numbers.outer_group(group, &away.pids()) else { return false };
    let is_of_job = |pid| inner_id(pid).is_some_and(|pid| away.family.contains(&pid));
    let is_stranger = |&pid: &i32| process_group(pid) == Some(group) && !is_of_job(pid) && tree::lives(pid);
    linux::proc::pids().iter().any(is_stranger)
}

/// Makes deputies for processes that were forked on the host, parents first, and tells the host which of them have one.
pub fn forked(job: &mut Job, all: &[(ProcessIds, Owner)]) {
    let announced: Vec<ProcessIds> = all.iter().map(|(ids, _)| *ids).collect();
    let Place::Away(away) = &mut job.place else { return };
    let name = |pids| {
        if let Err(error) = record::name(&job.args.record, pids) {
            tracing::warn!(%error, "new deputies would be left if this shepherd were killed");
        }
    };
    name(record::with_new(away.pids(), &away.numbers, announced.iter().map(|ids| ids.pid)));
    announced.iter().for_each(|ids| away.make_way_for(*ids));
    for (ids, owner) in fork_order(&announced).into_iter().map(|at| all[at]) {
        if away.member(ids.pid).is_some() || away.zombie(ids.pid).is_some() {
            continue;
        }
        if let Err(error) = away.fork_deputy(ids, owner, &job.users) {
            tracing::warn!(pid = ids.pid, %error, "a process that was born away cannot be seen at home");
        } else if let Some(member) = away.member(ids.pid) {
            job.witnesses.welcome(&mut member.deputy);
            // The host may freeze the process for a move before it has heard of the deputy.
            job.view.iter().for_each(|view| view.doubt_directory(ids.pid));
        }
    }
    // In its parent's group, a deputy would be in the foreground with a shell that has put it into the background.
    let groups: BTreeSet<i32> = announced.iter().map(|ids| ids.pgid).collect();
    groups.into_iter().for_each(|group| away.found_group(group));
    let have = announced
        .iter()
        .map(|ids| ids.pid)
        .filter(|&pid| away.member(pid).is_some() || away.zombie(pid).is_some());
    let pids = have.collect();
    let _ = away.host.tell(&ToHost::HaveDeputies { pids });
    if let Some(view) = &job.view {
        view.set_family(away.pids());
    }
    let pids = away.pids();
    if !away.numbers.is_ours() {
        name(pids.clone());
    }
    job.set_pids(pids);
}

fn identity(deputy: i32, numbers: &PidNamespace, question: IdentityQuestion) -> Result<i32, Errno> {
    // The process may be in a namespace below the deputy's.
    let of_other = |other, key| numbers.number_of(numbers.outer(other)?, key);
    match question {
        IdentityQuestion::ParentPid => Ok(inner_parent(deputy).unwrap_or(0)),
        IdentityQuestion::ProcessGroup(0) => Ok(inner_group(deputy).unwrap_or(0)),
        IdentityQuestion::Session(0) => Ok(inner_session(deputy).unwrap_or(0)),
        IdentityQuestion::ProcessGroup(other) => of_other(other, "NSpgid").ok_or(Errno::ESRCH),
        IdentityQuestion::Session(other) => of_other(other, "NSsid").ok_or(Errno::ESRCH),
    }
}
