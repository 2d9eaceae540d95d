//! The calls of guests about processes: forks, programs, signals, groups, sessions, limits and priorities.

use super::messages::{DeputyCall, IdentityQuestion, Question};
use super::setting_call::{self, SettingCall};
use super::settings;
use crate::resources::interface::HostSide;
use crate::syscalls::caller::{array_at, bytes_at, has_thread, inner_id};
use crate::syscalls::deputy_calls::{answer_of, group_of, inside, retreat};
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::policy::{self, Rule, What, When};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict, confined, errno_of, program, vfork};
use checkpoint::inspect::tree;
use linux::proc::process_of;
use linux::ptrace::SIGINFO_LEN;
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use std::os::fd::AsFd;
use wire::parcel::Parcel;
use wire::session::Reply;

/// The tables of the guests have all the state that these calls need.
#[derive(Default)]
pub struct OnHost;

impl HostSide for OnHost {}

impl Handler for OnHost {
    fn screen(&self, calls: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        let (hooks, ask) = (&*calls.hooks, Verdict::Ask(rule.what));
        let target = || settings::priority_of(call).or_else(|| setting_call::target_of(call));
        Some(match rule.what {
            What::Control if settings::follows_parent_here(call, hooks) => Verdict::NATIVE,
            What::Clock if settings::reads_clock(call) => Verdict::NATIVE,
            What::Ids if !settings::changes_ids(call) => Verdict::NATIVE,
            What::OwnThread(_) | What::Settings | What::Affinity
                if target().is_some_and(|pid| is_outside(calls, call, pid)) =>
            {
                ask
            }
            What::OwnThread(arg) => Verdict::Now(own_thread(calls, call, rule, arg)),
            What::Settings if is_setting_native(hooks, call) => Verdict::NATIVE,
            What::Clone3 => Verdict::Now(clone3(calls, call, rule)),
            What::Fork if !hooks.is_confined() && vfork::is_of_go(call) => ask,
            What::Fork => Verdict::Now(fork(calls, call.args[0], call.nr, rule)),
            What::Own(arg) => {
                let wanted = call.args.get(usize::from(arg)).copied().unwrap_or(0) as i32;
                match wanted == 0 || wanted == inside(call.tid) {
                    true => regroup_self(hooks, call, rule)?,
                    // setpgid(2) may also name a child, as shells with job control do.
                    false if call.nr == libc::SYS_setpgid && is_forked_here(calls, wanted) => {
                        regroup_here(hooks, wanted)
                    }
                    false => return None,
                }
            }
            // A child that has no deputy yet would get it in the new session.
            What::OwnSelf
                if call.nr == libc::SYS_setsid && !tree::children(process_of(call.tid)).is_empty() =>
            {
                Verdict::Now(Outcome::Retreat("setsid of a process with children".into()))
            }
            What::OwnSelf => regroup_self(hooks, call, rule)?,
            What::Relative => {
                let is_here = match call.args[0] as i32 {
                    0 => hooks.is_local(call.tid) && is_all_here(calls, group_of(call.tid)),
                    group @ ..=-2 => is_all_here(calls, group.wrapping_neg()),
                    pid => hooks.is_relative(pid),
                };
                if is_here { Verdict::Now(signal_here(calls, call)) } else { ask }
            }
            // Its parent is here, or the process that has taken it when its parent had ended.
            What::ParentPid if hooks.is_local(call.tid) => Verdict::NATIVE,
            What::Exec if !hooks.has_copies() && program::runs_here(call) && hooks.may_execute(call.tid) => {
                Verdict::NATIVE
            }
            What::ParentPid | What::ProcessGroup | What::Session | What::Exec => ask,
            _ => return None,
        })
    }

    fn decide(&self, calls: &Supervision, call: &Call, what: What) -> Outcome {
        let names_process =
            matches!(call.nr, libc::SYS_getpgid | libc::SYS_getsid) && call.args[0] as i32 != 0;
        match what {
            // Home does not know the threads that were made here.
            _ if names_process && has_thread(call.tid, call.args[0] as i32) => {
                place_of(calls, &Call { args: [0; 6], ..*call }, what)
            }
            What::ProcessGroup | What::Session => place_of(calls, call, what),
            What::ParentPid => Outcome::of(calls.hooks.ask(Question::Identity(IdentityQuestion::ParentPid))),
            What::Relative => signal_outside(calls, call),
            What::Own(_) | What::OwnSelf => regroup(calls, call),
            What::Exec => execute(calls, call),
            What::Fork => {
                vfork::make_fork(call, calls.listener.as_fd()).map_or(Outcome::Again, |()| Outcome::Answered)
            }
            _ => setting_outside(calls, call),
        }
    }
}

/// Whether the kernel here may change a limit or a priority of the caller, or of a relative.
fn is_setting_native(hooks: &dyn SupervisorHooks, call: &Call) -> bool {
    let is_right = || hooks.is_local(call.tid) || settings::is_allowed_alike(call);
    let is_for_relative = || settings::is_for_relative(call, |pid| hooks.is_relative(pid));
    settings::may_be_native(call, hooks)
        && (settings::is_own(call) && is_right() || is_for_relative() || settings::is_for_sibling(call))
}

/// Decides about a change of group or session that a process makes to itself. `None`: it leads a group only here, and could not leave it.
fn regroup_self(hooks: &dyn SupervisorHooks, call: &Call, rule: &Rule) -> Option<Verdict> {
    let own = inner_id(process_of(call.tid)).filter(|&own| !hooks.is_stand_in(own))?;
    Some(if hooks.is_local(call.tid) { regroup_here(hooks, own) } else { Verdict::Ask(rule.what) })
}

/// Lets the kernel here change the group or session of a process that was started here. Its deputy follows later.
fn regroup_here(hooks: &dyn SupervisorHooks, pid: i32) -> Verdict {
    hooks.has_regrouped(pid);
    Verdict::NATIVE
}

/// The question by which the caller's deputy makes a call.
fn for_deputy(call: &Call, wanted: DeputyCall) -> Parcel {
    Question::Deputy(inside(call.tid), wanted).into()
}

/// The question by which it makes the very same call.
fn plain(call: &Call) -> Parcel {
    for_deputy(call, DeputyCall::Plain(call.nr, [call.args[0], call.args[1], call.args[2]]))
}

/// Answers which group or session a process is in. Home may not know one that was forked here.
fn place_of(calls: &Supervision, call: &Call, what: What) -> Outcome {
    let asked = if call.nr == libc::SYS_getpgrp { 0 } else { call.args[0] as i32 };
    let target = if asked == 0 { Some(call.tid) } else { calls.hooks.pid_here(asked) };
    let (known, question) = match (target.and_then(|pid| calls.hooks.place_at_home(pid)), what) {
        (place, What::Session) => (place.map(|(_, session)| session), IdentityQuestion::Session(asked)),
        (place, _) => (place.map(|(group, _)| group), IdentityQuestion::ProcessGroup(asked)),
    };
    match known {
        Some(number) => Outcome::Answer(Answer::Value(number.into())),
        None => Outcome::of(calls.hooks.ask(Question::Identity(question))),
    }
}

/// Whether a process was forked here, by its number in the sandbox.
fn is_forked_here(calls: &Supervision, inside: i32) -> bool {
    !calls.hooks.is_stand_in(inside)
        && calls.hooks.pid_here(inside).is_some_and(|pid| calls.hooks.is_local(pid))
}

/// Whether a group was made here, and so has no members elsewhere.
fn is_all_here(calls: &Supervision, group: i32) -> bool {
    !calls.hooks.was_brought(group) && is_forked_here(calls, group)
}

/// Decides where a program is started.
fn execute(calls: &Supervision, call: &Call) -> Outcome {
    calls.hooks.close_stale_copies();
    match program::needs_home(call) {
        Some(reason) if vfork::holds_its_parent(process_of(call.tid)) => {
            if let Err(errno) = vfork::begin_program(call, calls.listener.as_fd(), program::only_runs(call)) {
                tracing::warn!(%errno, reason, "a program that needs its home could not be begun");
            }
            Outcome::Answered
        }
        Some(reason) => Outcome::Retreat(reason.into()),
        None if calls.hooks.may_execute(call.tid) => Outcome::NATIVE,
        None => Outcome::Again,
    }
}

/// Decides about clone3(2), whose flags are in memory.
fn clone3(calls: &Supervision, call: &Call, rule: &Rule) -> Outcome {
    match array_at(call, call.args[0]).map(u64::from_le_bytes) {
        Ok(flags) if flags & libc::CLONE_THREAD as u64 == 0 => fork(calls, flags, call.nr, rule),
        // If the flags cannot be read, the kernel gives the error.
        _ => Outcome::NATIVE,
    }
}

/// Decides about a new process. fork(2) and vfork(2) have no flags.
fn fork(calls: &Supervision, flags: u64, nr: i64, rule: &Rule) -> Outcome {
    let has_flags = ![libc::SYS_fork, libc::SYS_vfork].contains(&nr);
    match !has_flags || policy::makes_plain_child(flags) {
        // A child of vfork(2) could not go home to run its program.
        _ if calls.hooks.is_confined() => Outcome::Retreat(confined::reason(rule)),
        true => Outcome::NATIVE,
        false => Outcome::Retreat(format!("a special {}", rule.name)),
    }
}

/// Whether a number in the sandbox is that of no thread of a guest.
fn is_outside(calls: &Supervision, call: &Call, tid: i32) -> bool {
    let has_it = |pid| has_thread(pid, tid);
    tid != 0
        && !calls.hooks.is_relative(tid)
        && !has_it(process_of(call.tid))
        && !calls.hooks.all_guests().into_iter().any(has_it)
}

fn own_thread(calls: &Supervision, call: &Call, rule: &Rule, arg: u8) -> Outcome {
    let names_thread = match rule.when {
        When::UnlessOwnProcess(which) => call.args[0] as u32 == which,
        _ => true,
    };
    let wanted = call.args.get(usize::from(arg)).copied().unwrap_or(0) as i32;
    if names_thread && !is_outside(calls, call, wanted) {
        return Outcome::NATIVE;
    }
    Outcome::Retreat(format!("{} of another process", rule.name))
}

/// Decides about a signal, or a pidfd, for a process that is no guest.
fn signal_outside(calls: &Supervision, call: &Call) -> Outcome {
    let target = call.args[0] as i32;
    let signal = call.args[if call.nr == libc::SYS_tgkill { 2 } else { 1 }] as i32;
    calls.hooks.view().filter(|_| signal != 0).inspect(|view| view.send_all_closes());
    if target <= 0 {
        return if call.nr == libc::SYS_kill { signal_group(calls, call) } else { Outcome::NATIVE };
    }
    // A process that does not exist needs no deputy.
    match calls.hooks.ask(Question::Identity(IdentityQuestion::ProcessGroup(target))) {
        Ok(reply) if errno_of(reply.result) == Errno::ESRCH => return Outcome::error(Errno::ESRCH),
        Ok(_) => {}
        Err(_) => return Outcome::Again,
    }
    match call.nr {
        libc::SYS_kill | libc::SYS_tgkill => calls.run(call, plain(call), answer_of),
        libc::SYS_rt_sigqueueinfo => match bytes_at(call, call.args[2], SIGINFO_LEN) {
            Ok(info) => calls.run(call, for_deputy(call, DeputyCall::Queue(target, signal, info)), answer_of),
            Err(_) => Outcome::error(Errno::EFAULT),
        },
        _ => retreat(call),
    }
}

/// Decides about kill(2) for a group that was not made here. A process must have its own signal when the call returns,
/// which home cannot see to.
fn signal_group(calls: &Supervision, call: &Call) -> Outcome {
    let group = match call.args[0] as i32 {
        0 => group_of(call.tid),
        target => target.wrapping_neg(),
    };
    // The target -1 means all processes.
    if group < 1 || call.args[0] as i32 == -1 || calls.hooks.is_stand_in(group) {
        return retreat(call);
    }
    if calls.hooks.has_group(group) {
        match calls.hooks.ask(Question::HasStrangers(group)) {
            Ok(Reply { result: 0, .. }) => return signal_here(calls, call),
            Ok(_) => {}
            Err(_) => return Outcome::Again,
        }
    }
    if group == group_of(call.tid) { retreat(call) } else { calls.run(call, plain(call), answer_of) }
}

/// Lets the kernel here send a signal to guests.
fn signal_here(calls: &Supervision, call: &Call) -> Outcome {
    if call.nr == libc::SYS_kill && call.args[1] as i32 == libc::SIGCONT {
        calls.hooks.continues_guests();
    }
    Outcome::NATIVE
}

/// Decides about a limit, the priority or the scheduling of one process that is no guest.
fn setting_outside(calls: &Supervision, call: &Call) -> Outcome {
    if settings::priority_of(call).is_some() {
        return calls.run(call, plain(call), answer_of);
    }
    // Home's kernel knows best which error a wrong address or length is.
    let Some(wanted) = SettingCall::of(call) else { return retreat(call) };
    let question = for_deputy(call, DeputyCall::Setting(wanted.clone()));
    calls.run_for_reply(call, question, &|reply| match answer_of(reply.result)? {
        Answer::Value(_) if wanted.fill(call.tid, reply).is_err() => Some(Answer::Error(Errno::EFAULT)),
        answer => Some(answer),
    })
}

/// Decides about setpgid(2) or setsid(2) of a process for itself, if it has come from home. Its deputy makes the call
/// first, and then the process does.
fn regroup(calls: &Supervision, call: &Call) -> Outcome {
    let (own, group) = (inside(call.tid), call.args[1] as i32);
    let is_here = call.nr == libc::SYS_setsid || group <= 0 || group == own || calls.hooks.has_group(group);
    if !is_here
        || calls.hooks.is_stand_in(own)
        || call.nr == libc::SYS_setpgid && calls.hooks.is_stand_in(group)
    {
        return retreat(call);
    }
    calls.run(call, plain(call), |result| match answer_of(result)? {
        Answer::Value(_) => {
            calls.hooks.has_regrouped(own);
            Some(Answer::Continue)
        }
        error => Some(error),
    })
}
