//! Restores settings of prctl(2) and arch_prctl(2), memory policies and control groups.
//!
//! A setting that this machine does not offer (a NUMA node, a way of speculation) keeps the machine's default, as it
//! changes only the speed of a process. A setting that changes the process' behaviour must succeed.

use crate::bytes::{u32_at, words};
use crate::image::process_settings::{MAX_NODE, NODE_WORDS, PolicyImage, ProcessTraits, ThreadTraits};
use crate::image::{MmImage, ProcessImage};
use crate::restore::RestoreError;
use crate::tracee::{Call, Reply, Tracee};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// From linux/prctl.h.
const PR_SET_SPECULATION_CTRL: u64 = 53;
const PR_SET_IO_FLUSHER: u64 = 57;
const PR_SET_MDWE: u64 = 65;
const PR_SET_MEMORY_MERGE: u64 = 67;
/// From arch/x86/include/uapi/asm/prctl.h.
const ARCH_SET_CPUID: u64 = 0x1012;
const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;
/// The last part of the extended state that a process has to ask for: AMX tile data. All processes have APX.
const TILE_DATA: u64 = 18;

fn prctl(option: u64, value: u64) -> [u64; 6] {
    [option, value, 0, 0, 0, 0]
}

/// Calls by which a thread gets its own settings, while it has the right to. `has`: the settings that it has already
/// ([`told`]).
pub fn of_thread(traits: &ThreadTraits, has: Option<&ThreadTraits>) -> Vec<Call> {
    let mut calls = Vec::new();
    if has.is_none_or(|has| has.personality != traits.personality) {
        let args = [traits.personality.into(), 0, 0, 0, 0, 0];
        calls.push(Call::must("personality", libc::SYS_personality, args));
    }
    if has.is_none_or(|has| has.policy != traits.policy) {
        let args = [traits.policy.mode.into(), 0, MAX_NODE, 0, 0, 0];
        let call = Call::may("set_mempolicy", libc::SYS_set_mempolicy, args);
        calls.push(call.input(1, &nodes(&traits.policy)));
    }
    if has.is_none_or(|has| has.tsc_faults != traits.tsc_faults) {
        let tsc = if traits.tsc_faults { libc::PR_TSC_SIGSEGV } else { libc::PR_TSC_ENABLE };
        calls.push(Call::must("PR_SET_TSC", libc::SYS_prctl, prctl(libc::PR_SET_TSC as u64, tsc as u64)));
    }
    if traits.cpuid_faults {
        // The program interprets cpuid itself, and does not run where it cannot.
        calls.push(Call::must("ARCH_SET_CPUID", libc::SYS_arch_prctl, prctl(ARCH_SET_CPUID, 0)));
    }
    if has.is_none_or(|has| has.memory_failure != traits.memory_failure) {
        let args =
            [libc::PR_MCE_KILL as u64, libc::PR_MCE_KILL_SET as u64, traits.memory_failure.into(), 0, 0, 0];
        calls.push(Call::may("PR_MCE_KILL", libc::SYS_prctl, args));
    }
    if traits.io_flusher {
        calls.push(Call::must("PR_SET_IO_FLUSHER", libc::SYS_prctl, prctl(PR_SET_IO_FLUSHER, 1)));
    }
    for (which, &state) in (0..).zip(&traits.speculation) {
        /// Settings that are not the kernel's own: disabled, disabled for ever, disabled until exec (linux/prctl.h).
        const SETTINGS: u8 = 4 | 8 | 16;
        /// The state can be set for a thread.
        const PER_THREAD: u8 = 1;
        if state & PER_THREAD != 0 && state & SETTINGS != 0 {
            let args = [PR_SET_SPECULATION_CTRL, which, (state & SETTINGS).into(), 0, 0, 0];
            calls.push(Call::may("PR_SET_SPECULATION_CTRL", libc::SYS_prctl, args));
        }
    }
    calls
}

/// Calls that ask for the settings that [`of_thread`] would set anyway, in the order in which [`told`] takes the
/// replies.
pub fn questions() -> [Call; 4] {
    [
        Call::may("personality", libc::SYS_personality, prctl(u32::MAX.into(), 0)),
        Call::may("get_mempolicy", libc::SYS_get_mempolicy, [0, 0, MAX_NODE, 0, 0, 0])
            .output(0, 8)
            .output(1, NODE_WORDS * 8),
        Call::may("PR_GET_TSC", libc::SYS_prctl, prctl(libc::PR_GET_TSC as u64, 0)).output(1, 8),
        Call::may("PR_MCE_KILL_GET", libc::SYS_prctl, prctl(libc::PR_MCE_KILL_GET as u64, 0)),
    ]
}

/// The settings of a thread, from the replies to [`questions`]. A setting without an answer gets a value that no thread
/// has, so that it is set.
pub fn told(replies: &[Reply]) -> ThreadTraits {
    let [personality, policy, tsc, memory_failure] = replies else { return ThreadTraits::default() };
    let mut nodes = [0; NODE_WORDS];
    nodes.iter_mut().zip(words(policy.answer(1))).for_each(|(to, from)| *to = from);
    let mode = if policy.value == 0 { u32_at(policy.answer(0), 0) } else { u32::MAX };
    ThreadTraits {
        personality: u32::try_from(personality.value).unwrap_or(u32::MAX),
        policy: PolicyImage { mode, nodes },
        tsc_faults: tsc.value != 0 || u32_at(tsc.answer(0), 0) as i32 == libc::PR_TSC_SIGSEGV,
        memory_failure: u8::try_from(memory_failure.value).unwrap_or(u8::MAX),
        ..ThreadTraits::default()
    }
}

fn nodes(policy: &PolicyImage) -> Vec<u8> {
    policy.nodes.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// Sets the memory policies of mappings, before there is anything in them. A child first loses the policies that it has
/// from `parent`.
pub fn set_policies(
    tracee: &mut Tracee,
    traits: &ProcessTraits,
    parent: Option<&ProcessTraits>,
) -> Result<(), RestoreError> {
    let bind = |&(start, end, ref policy): &(u64, u64, PolicyImage)| {
        let args = [start, end.saturating_sub(start), policy.mode.into(), 0, MAX_NODE, 0];
        Call::may("mbind", libc::SYS_mbind, args).input(3, &nodes(policy))
    };
    let none = |&(start, end, _): &(u64, u64, PolicyImage)| bind(&(start, end, PolicyImage::default()));
    let parents = parent.into_iter().flat_map(|parent| &parent.policies);
    let calls: Vec<Call> = parents.map(none).chain(traits.policies.iter().map(bind)).collect();
    tracee.must_all(0, &calls)?;
    Ok(())
}

/// Calls that the process must make before its threads get their registers.
pub fn of_process(image: &ProcessImage) -> Vec<Call> {
    let traits = &image.traits;
    let mut calls = Vec::new();
    if traits.extended_states >> TILE_DATA & 1 == 1 {
        let args = [ARCH_REQ_XCOMP_PERM, TILE_DATA, 0, 0, 0, 0];
        calls.push(Call::must("asking for AMX", libc::SYS_arch_prctl, args));
    }
    if traits.memory_merge {
        let args = [PR_SET_MEMORY_MERGE, 1, 0, 0, 0, 0];
        calls.push(Call::may("PR_SET_MEMORY_MERGE", libc::SYS_prctl, args));
    }
    calls
}

/// Locks memory that is mapped later (mlockall(2)). All present memory must be there.
pub fn lock_future(image: &ProcessImage) -> Vec<Call> {
    let args = [image.traits.lock_future.into(), 0, 0, 0, 0, 0];
    let lock = Call::must("mlockall", libc::SYS_mlockall, args);
    (image.traits.lock_future != 0).then_some(lock).into_iter().collect()
}

/// Calls that come last, as they would hinder the work on the process' memory.
pub fn at_last(image: &ProcessImage) -> Vec<Call> {
    let args = [PR_SET_MDWE, image.traits.mdwe.into(), 0, 0, 0, 0];
    let forbid = Call::must("PR_SET_MDWE", libc::SYS_prctl, args);
    (image.traits.mdwe != 0).then_some(forbid).into_iter().collect()
}

/// Disables transparent huge pages (`PR_SET_THP_DISABLE`): all of them, or those that are not advised (Linux 6.18).
pub fn huge_pages(mm: &MmImage, traits: &ProcessTraits) -> Option<Call> {
    let flags = u64::from(traits.thp_disable) & !1;
    let args = [libc::PR_SET_THP_DISABLE as u64, 1, flags, 0, 0, 0];
    let how = if flags == 0 { Call::must } else { Call::may };
    mm.thp_disable.then(|| how("PR_SET_THP_DISABLE", libc::SYS_prctl, args))
}

/// Sets the process' place on the machine: login, session, control groups. What is not allowed here stays as it is
/// ([`lost`]).
pub fn settle(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), RestoreError> {
    let (pid, traits) = (tracee.pid(), &image.traits);
    for i in 0..tracee.thread_count() {
        if login(tracee.tid(i)).is_some_and(|now| now != traits.login_uid) {
            set_login(tracee, i, traits.login_uid)?;
        }
    }
    // The nice value of a session that another process leads is set with that leader.
    if traits.session_nice != 0 && image.sid == image.pid {
        let _ = fs::write(format!("/proc/{pid}/autogroup"), traits.session_nice.to_string());
    }
    enter_groups(pid, &traits.cgroups);
    Ok(())
}

/// The user as which a thread has logged in. `None`: the kernel keeps no such thing.
fn login(tid: i32) -> Option<u32> {
    fs::read_to_string(format!("/proc/{tid}/loginuid")).ok()?.trim().parse().ok()
}

/// Sets the login user of a thread. Only the thread itself may write it (proc_loginuid_write in fs/proc/base.c).
fn set_login(tracee: &mut Tracee, i: usize, uid: u32) -> Result<(), RestoreError> {
    let flags = (libc::O_WRONLY | libc::O_CLOEXEC) as u64;
    let open = Call::may("opening loginuid", libc::SYS_openat, [libc::AT_FDCWD as u64, 0, flags, 0, 0, 0]);
    let opened = tracee.batch(i, &[open.string(1, b"/proc/thread-self/loginuid")])?;
    let Some(fd) = opened.first().and_then(|reply| u64::try_from(reply.value).ok()) else { return Ok(()) };
    let text = uid.to_string();
    let write = Call::may("writing loginuid", libc::SYS_write, [fd, 0, text.len() as u64, 0, 0, 0]);
    let close = Call::must("closing loginuid", libc::SYS_close, [fd, 0, 0, 0, 0, 0]);
    tracee.batch(i, &[write.input(1, text.as_bytes()), close])?;
    Ok(())
}

/// Describes which of these settings a restored process lacks. Another machine has other control groups, and so has
/// this one after a restart. So settings are compared only if the machine runs since before the dump.
pub fn lost(pid: i32, image: &ProcessImage) -> Vec<String> {
    let (traits, boot_id) = (&image.traits, &image.supplement.boot_id);
    let mut lost = Vec::new();
    if boot_id.is_empty() || *boot_id != linux::kernel::boot_id() {
        return lost;
    }
    if let Some(now) = login(pid).filter(|&now| now != traits.login_uid) {
        let name = |uid: u32| if uid == u32::MAX { "none".into() } else { uid.to_string() };
        let (was, now) = (name(traits.login_uid), name(now));
        lost.push(format!(
            "its login user id (audit) was {was} and is {now}: to set it takes CAP_AUDIT_CONTROL"
        ));
    }
    let now = fs::read(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let now: Vec<&[u8]> = now.split(|&byte| byte == b'\n').collect();
    let other = traits.cgroups.split(|&byte| byte == b'\n').filter(|line| !now.contains(line));
    // The name leaves out the number of the hierarchy.
    let name = |line: &[u8]| String::from_utf8_lossy(line).split_once(':').unwrap_or_default().1.to_string();
    let other: Vec<String> = other.map(name).collect();
    if !other.is_empty() {
        let names = other.join(", ");
        lost.push(format!(
            "its control groups are gone or closed to it, and their limits do not hold: {names}"
        ));
    }
    lost
}

/// Puts a process into the control groups that it was in and that exist here too (cgroups(7)).
fn enter_groups(pid: i32, wanted: &[u8]) {
    let now = fs::read(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    if now == wanted {
        return;
    }
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let now: Vec<&[u8]> = now.split(|&byte| byte == b'\n').collect();
    for line in wanted.split(|&byte| byte == b'\n').filter(|line| !now.contains(line)) {
        if let Some(directory) = group(line, &mounts) {
            let _ = fs::write(directory.join("cgroup.procs"), pid.to_string());
        }
    }
}

/// The directory of a control group, from a line `N:controllers:path`.
pub(crate) fn group(line: &[u8], mounts: &[u8]) -> Option<PathBuf> {
    let mut parts = line.splitn(3, |&byte| byte == b':');
    let (_, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
    let climbs = path.split(|&byte| byte == b'/').any(|name| name == b"..");
    if climbs || path.first() != Some(&b'/') {
        return None;
    }
    let mount = mounts.split(|&byte| byte == b'\n').find_map(|mount| mounted(mount, controllers))?;
    Some(mount.join(OsStr::from_bytes(path.strip_prefix(b"/")?)))
}

/// The directory at which a line of mountinfo (proc_pid_mountinfo(5)) mounts the hierarchy with these controllers, from
/// its root.
fn mounted<'a>(line: &'a [u8], controllers: &[u8]) -> Option<&'a Path> {
    let words: Vec<&[u8]> = line.split(|&byte| byte == b' ').collect();
    let dash = words.iter().position(|word| *word == b"-")?;
    let (kind, options) = (*words.get(dash + 1)?, *words.get(dash + 3)?);
    let is_it = match controllers.is_empty() {
        true => kind == b"cgroup2",
        false => {
            let has = |one: &[u8]| options.split(|&byte| byte == b',').any(|option| option == one);
            kind == b"cgroup" && controllers.split(|&byte| byte == b',').all(has)
        }
    };
    (is_it && *words.get(3)? == b"/").then(|| Path::new(OsStr::from_bytes(words[4])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_of_both_kinds() {
        let mounts = b"30 29 0:26 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpuacct,cpu\n\
            31 29 0:27 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
            32 29 0:28 /a /part rw - cgroup2 cgroup2 rw\n\
            33 29 0:28 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let of = |line: &str| group(line.as_bytes(), mounts).map(|path| path.display().to_string());
        assert_eq!(of("4:cpu,cpuacct:/a/b").as_deref(), Some("/sys/fs/cgroup/cpu,cpuacct/a/b"));
        assert_eq!(of("9:name=systemd:/").as_deref(), Some("/sys/fs/cgroup/systemd/"));
        assert_eq!(of("0::/user.slice").as_deref(), Some("/sys/fs/cgroup/unified/user.slice"));
        for line in ["5:memory:/", "0::/../etc", "0::", "x", "", "0::relative"] {
            assert_eq!(of(line), None, "{line}");
        }
    }
}
