//! What a host must have in common with a process' home, so that the process notices no difference.

use super::{cpu, user_numbers};
use crate::Daemon;
use crate::cluster::protocol::{Answer, Needs};
use crate::node::unix_ms;
use api::{ApiError, Blocker, ErrorKind};
use checkpoint::inspect::{self, tree};
use machine::core_files::{self, CorePattern};

/// The kinds of refusals. One for the CPU holds for all processes of a home.
pub const CPU: &str = "cpu";
const IDENTITY: &str = "identity";
const KERNEL: &str = "kernel";
const CLOCK: &str = "clock";

/// The most by which two wall clocks may differ, with the time that the question takes. No namespace has a wall clock of its own.
const CLOCKS_APART_MS: u64 = 5000;

/// Settings that the host's kernel applies to home's files when it walks a guest's paths (proc_sys_fs(5)).
const PROTECTIONS: [&str; 4] =
    ["protected_symlinks", "protected_hardlinks", "protected_regular", "protected_fifos"];

fn protections() -> [String; 4] {
    PROTECTIONS
        .map(|name| std::fs::read_to_string(format!("/proc/sys/fs/{name}")).unwrap_or_default().trim().into())
}

/// Finds the needs of the subtree of `pid`. The deputies stand for processes that are away.
pub async fn of(daemon: &Daemon, pid: i32) -> Result<Needs, String> {
    let mut pids = tree::descendants(pid);
    pids.extend(daemon.lock().jobs.moves_with(pid));
    let cores = pids.iter().any(|&pid| core_files::are_wanted_by(pid)).then(CorePattern::here);
    let mut accounts = Vec::new();
    for uid in user_numbers::users_of(pids) {
        accounts.push(daemon.user_numbers.of(uid).await.map_err(|why| format!("home: {why}"))?);
    }
    Ok(Needs {
        features: cpu::needed_by(pid),
        cpus: machine::possible_cpus(),
        accounts,
        cores,
        protections: protections(),
        unix_ms: unix_ms(),
    })
}

/// Answers whether this node meets the needs of a process of `home`.
pub async fn judge(needs: &Needs, daemon: &Daemon, home: &str) -> Answer {
    let apart_ms = needs.unix_ms.abs_diff(unix_ms());
    if apart_ms > CLOCKS_APART_MS {
        return Answer::refused(CLOCK, format!("its clock and home's are {} s apart", apart_ms / 1000));
    }
    // These unmount `/proc` if a thread is killed on its way there, so the host cannot watch that way.
    if matches!(linux::kernel::version(), (6, 0 | 2..=4)) {
        return Answer::refused(
            CPU,
            "its kernel would show guests its own /proc: Linux 6.0 and 6.2 to 6.4 do",
        );
    }
    if let Some(why) = cpu::mismatch(&needs.features) {
        return Answer::refused(CPU, why);
    }
    if linux::sched::allowed().first().is_some_and(|&first| first >= needs.cpus) {
        return Answer::refused(
            CPU,
            format!("it offers no CPU whose number home has (0 to {})", needs.cpus - 1),
        );
    }
    if let Some(why) = needs.cores.as_ref().and_then(|at_home| at_home.mismatch(&CorePattern::here())) {
        return Answer::refused(core_files::KIND, why);
    }
    for ((name, here), at_home) in PROTECTIONS.iter().zip(protections()).zip(&needs.protections) {
        if here != *at_home {
            return Answer::refused(KERNEL, format!("fs.{name} is {at_home} at home, but {here} there"));
        }
    }
    let mut strangers = Vec::new();
    for account in &needs.accounts {
        match daemon.user_numbers.admit(home, account).await {
            Ok(has_account) => strangers.extend((!has_account).then_some(account.uid)),
            Err(why) => return Answer::refused(IDENTITY, why),
        }
    }
    Answer::Fits { strangers }
}

/// The error of a move if a node has refused because it does not meet the needs.
pub fn unmet(what: &str, node: &str, answer: &Answer) -> Option<ApiError> {
    let Answer::Refused { kind, reason } = answer else { return None };
    let next = match kind.as_str() {
        IDENTITY => "choose another node, or give each person a user number of their own on all nodes".into(),
        CLOCK => "set both clocks by a time server: `timedatectl set-ntp true`".into(),
        CPU => "choose another node: see `mosctl nodes`".into(),
        KERNEL => "choose another node, or give that setting one value on all nodes: sysctl(8)".into(),
        core_files::KIND => inspect::advice([core_files::KIND], inspect::Rules::Homed),
        _ => return None,
    };
    let why = format!("node {node}: {reason}");
    let blockers = vec![Blocker { kind: kind.clone(), what: why.clone() }];
    Some(ApiError { kind: ErrorKind::NotMigratable, what: what.into(), why, next, blockers })
}
