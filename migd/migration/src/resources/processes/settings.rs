//! Limits and priorities that a process sets for itself or for a relative. A guest has them here from then on, and brings them home
//! (`home/moves/back/refill.rs`).

use crate::syscalls::caller::{self, array_at, inner_id};
use crate::syscalls::hooks::SupervisorHooks;
use linux::namespaces::UserMaps;
use linux::proc::process_of;
use linux::proc::status::{Stat, Status};
use linux::seccomp::Call;
use linux::{process_vm as memory, rlimit};
use machine::core_files::are_allowed_by;
use machine::process;

/// `IOPRIO_WHO_PROCESS`, and the class `IOPRIO_CLASS_RT` with its place in the value (linux/ioprio.h).
const IOPRIO_WHO_PROCESS: u64 = 1;

const IOPRIO_CLASS_RT: u64 = 1;

const IOPRIO_CLASS_SHIFT: u64 = 13;

/// The one process or thread whose priority a call sets or asks for; 0: the caller.
pub fn priority_of(call: &Call) -> Option<i32> {
    let is_of_one = match call.nr {
        libc::SYS_getpriority | libc::SYS_setpriority => call.args[0] as u32 == libc::PRIO_PROCESS,
        libc::SYS_ioprio_get | libc::SYS_ioprio_set => call.args[0] == IOPRIO_WHO_PROCESS,
        _ => false,
    };
    is_of_one.then_some(call.args[1] as i32)
}

/// The one process or thread of which a call sets something; 0: the caller.
fn target_of(call: &Call) -> Option<i32> {
    match call.nr {
        libc::SYS_setrlimit => Some(0),
        libc::SYS_prlimit64
        | libc::SYS_sched_setscheduler
        | libc::SYS_sched_setparam
        | libc::SYS_sched_setattr => Some(call.args[0] as i32),
        _ => priority_of(call),
    }
}

/// Whether a guest may have the setting. Real time would put it before the host's own work.
pub fn may_be_native(call: &Call, hooks: &dyn SupervisorHooks) -> bool {
    let policy = match call.nr {
        libc::SYS_sched_setscheduler => Some(call.args[1] as i32 & !libc::SCHED_RESET_ON_FORK),
        libc::SYS_sched_setattr => attributes(call).map(|(policy, _)| policy),
        libc::SYS_setrlimit => return !needs_home(call, call.args[0], call.args[1], hooks),
        libc::SYS_prlimit64 => return !needs_home(call, call.args[1], call.args[2], hooks),
        _ => return true,
    };
    matches!(policy, Some(libc::SCHED_OTHER | libc::SCHED_BATCH | libc::SCHED_IDLE))
}

/// Whether a new limit would have another effect here.
fn needs_home(call: &Call, resource: u64, at: u64, hooks: &dyn SupervisorHooks) -> bool {
    match (resource as u32, array_at(call, at).map(u64::from_le_bytes)) {
        // The kernel here would hold home's pipes and terminals to that too.
        (libc::RLIMIT_FSIZE, Ok(0)) => true,
        (libc::RLIMIT_CORE, Ok(soft)) => hooks.differences().cores && are_allowed_by(soft),
        _ => false,
    }
}

/// The policy and the nice value of a sched_setattr(2). `None`: the call asks for more, such as clamps of utilisation.
fn attributes(call: &Call) -> Option<(i32, i32)> {
    const RESET_ON_FORK: i32 = 1;
    let mut words = [[0; 4]; 5];
    memory::read(call.tid, call.args[1], words.as_flattened_mut()).ok()?;
    let [_size, policy, flags, _, nice] = words.map(i32::from_ne_bytes);
    (flags & !RESET_ON_FORK == 0).then_some((policy, nice))
}

/// Whether a call sets something of the calling thread or its process.
pub fn is_own(call: &Call) -> bool {
    target_of(call).is_some_and(|who| {
        who == 0 || inner_id(call.tid) == Some(who) || inner_id(process_of(call.tid)) == Some(who)
    })
}

/// Whether a call sets something of another thread of the caller's process, as pthread_create(3) may, and is judged as at home.
pub fn is_for_sibling(call: &Call) -> bool {
    let needs_no_rights = matches!(call.nr, libc::SYS_sched_setscheduler | libc::SYS_sched_setparam);
    (needs_no_rights || caller::person_of(call.tid).0 != 0)
        && target_of(call).is_some_and(|who| caller::has_thread(call.tid, who))
}

/// Whether an ordinary user sets something of another guest, which the kernel here judges as home's would.
pub fn is_for_relative(call: &Call, is_relative: impl Fn(i32) -> bool) -> bool {
    target_of(call).is_some_and(is_relative) && caller::person_of(call.tid).0 != 0
}

/// Whether the kernel here allows just what home would allow. A guest has few of the superuser's rights: it can only lower
/// what it has.
pub fn is_allowed_alike(call: &Call) -> bool {
    let pid = process_of(call.tid);
    let user = Status::read(call.tid).ok().and_then(|status| status.numbers("Uid").get(1).copied());
    if user != Some(0) {
        return true;
    }
    let lowers_limit = |resource: u64, at: u64| {
        // `struct rlimit`: soft, hard.
        let wanted = array_at(call, at).map(|both| (u128::from_le_bytes(both) >> 64) as u64);
        wanted.is_ok_and(|wanted| rlimit::get(pid, resource as u32).is_ok_and(|(_, hard)| wanted <= hard))
    };
    let is_nicer = |wanted: i32| {
        const NICE: usize = 19;
        let nice = Stat::read(call.tid).ok().and_then(|stat| stat.field(NICE)?.parse::<i32>().ok());
        nice.is_some_and(|nice| wanted >= nice)
    };
    match call.nr {
        libc::SYS_setrlimit => lowers_limit(call.args[0], call.args[1]),
        // Without new limits, it only asks.
        libc::SYS_prlimit64 => call.args[2] == 0 || lowers_limit(call.args[1], call.args[2]),
        libc::SYS_setpriority => is_nicer(call.args[2] as i32),
        libc::SYS_sched_setattr => attributes(call).is_some_and(|(_, nice)| is_nicer(nice)),
        libc::SYS_sched_setscheduler | libc::SYS_sched_setparam => true,
        _ => call.args[2] >> IOPRIO_CLASS_SHIFT != IOPRIO_CLASS_RT,
    }
}

/// Whether a process that was forked here asks for a signal at the end of a parent that is here too, as the child of
/// timeout(1) does. Other processes have that setting in their deputies.
pub fn follows_parent_here(call: &Call, hooks: &dyn SupervisorHooks) -> bool {
    let parent = || inner_id(process::parent(call.tid)?);
    call.args[0] as i32 == libc::PR_SET_PDEATHSIG
        && call.args[1] != 0
        && hooks.is_local(call.tid)
        && parent().is_some_and(|parent| hooks.is_relative(parent))
}

/// Whether a call only asks how exact the time of day is, as `logger` does. The guest reads the host's clock, so the answer is the
/// host's. No guest has the right to set that clock, whatever it writes into the structure meanwhile.
pub fn reads_clock(call: &Call) -> bool {
    let [clock, at] = match call.nr {
        libc::SYS_adjtimex => [libc::CLOCK_REALTIME as u64, call.args[0]],
        _ => [call.args[0], call.args[1]],
    };
    // `struct timex` begins with what is to be set.
    clock as i32 == libc::CLOCK_REALTIME && array_at(call, at) == Ok([0; 4])
}

/// Whether a call that sets ids would change any. posix_spawn(3) sets the ids that a process has, for example.
pub fn changes_ids(call: &Call) -> bool {
    let key = match call.nr {
        libc::SYS_setresuid | libc::SYS_setreuid | libc::SYS_setuid => "Uid",
        _ => "Gid",
    };
    let Ok(status) = Status::read(call.tid) else { return true };
    // The call names ids as the caller's user namespace does.
    let Ok(maps) = UserMaps::of(call.tid) else { return true };
    let inner = |id| match &maps {
        Some(maps) if key == "Uid" => maps.inner_user(id),
        Some(maps) => maps.inner_group(id),
        None => Some(id),
    };
    let ids: Vec<u32> = status.numbers(key).into_iter().filter_map(inner).collect();
    let [real, effective, saved, files] = ids[..] else { return true };
    let wanted = |arg: usize, now: u32| [u32::MAX, now].contains(&(call.args[arg] as u32));
    let all_same = real == effective && effective == saved && saved == files;
    let stays = match call.nr {
        libc::SYS_setresuid | libc::SYS_setresgid => {
            wanted(0, real) && wanted(1, effective) && wanted(2, saved) && effective == files
        }
        // These may set the saved id as well.
        libc::SYS_setreuid | libc::SYS_setregid => all_same && wanted(0, real) && wanted(1, effective),
        _ => all_same && call.args[0] as u32 == real,
    };
    !stays
}
