//! Sets the credentials of one thread, in the order that the kernel demands (capabilities(7), credentials(7)).

use crate::image::CredsImage;
use crate::restore::RestoreError;
use crate::tracee::Call;
use linux::proc::status::Status;

/// Highest capability there is (CAP_CHECKPOINT_RESTORE) plus one.
const CAPABILITIES: u64 = 41;
/// `CAP_SETPCAP` in a set, and `SECBIT_KEEP_CAPS`.
const SETPCAP: u64 = 1 << 8;
const KEEP_CAPS: u32 = 1 << 4;
/// Most groups that a batch's arguments have room for.
const MAX_GROUPS: usize = 16_384;

/// Credentials of thread `tid` of process `pid`, whose secure bits are known. `None`: they cannot be read.
pub fn of(pid: i32, tid: i32, securebits: u32) -> Option<CredsImage> {
    Status::of_thread(pid, tid).ok()?.credentials(securebits)
}

/// Calls that give a thread these credentials, with at most the capabilities `allowed`.
pub fn calls(creds: &CredsImage, allowed: u64) -> Result<Vec<Call>, RestoreError> {
    Ok(narrow_bounding(creds, allowed).chain(of_ids(creds)?).chain(of_sets(creds, allowed)).collect())
}

/// Like [`calls`], for a thread that has its ids and groups already.
pub fn of_capabilities(creds: &CredsImage, allowed: u64) -> Vec<Call> {
    narrow_bounding(creds, allowed).chain(of_sets(creds, allowed)).collect()
}

fn narrow_bounding(creds: &CredsImage, allowed: u64) -> impl Iterator<Item = Call> {
    let [.., bounding, _] = creds.caps.map(|caps| caps & allowed);
    let dropped = (0..CAPABILITIES).filter(move |n| bounding >> n & 1 == 0);
    dropped.map(|capability| prctl("PR_CAPBSET_DROP", libc::PR_CAPBSET_DROP, capability))
}

/// Has a thread that was root make `CAP_SYS_ADMIN` effective again, and give up all others.
pub fn take_up_admin() -> Call {
    const SYS_ADMIN: u64 = 1 << 21;
    capset(SYS_ADMIN, SYS_ADMIN, 0)
}

/// Calls that give a thread of root's these ids and groups. It keeps its permitted capabilities.
pub fn of_ids(creds: &CredsImage) -> Result<Vec<Call>, RestoreError> {
    let mut calls = Vec::new();
    if may_name_groups() {
        calls.push(set_groups(creds)?);
    }
    let [real, current, saved, files] = creds.gids.map(u64::from);
    calls.push(Call::must("setresgid", libc::SYS_setresgid, [real, current, saved, 0, 0, 0]));
    calls.push(Call::must("setfsgid", libc::SYS_setfsgid, [files, 0, 0, 0, 0, 0]));
    // This keeps the permitted set over the change of ids. capset(2) makes the set what it was.
    calls.push(prctl("PR_SET_KEEPCAPS", libc::PR_SET_KEEPCAPS, 1));
    let [real, current, saved, files] = creds.uids.map(u64::from);
    calls.push(Call::must("setresuid", libc::SYS_setresuid, [real, current, saved, 0, 0, 0]));
    calls.push(Call::must("setfsuid", libc::SYS_setfsuid, [files, 0, 0, 0, 0, 0]));
    Ok(calls)
}

/// Calls that set the capabilities and flags, which come after the ids.
fn of_sets(creds: &CredsImage, allowed: u64) -> Vec<Call> {
    let [inheritable, permitted, effective, _, ambient] = creds.caps.map(|caps| caps & allowed);
    let mut calls = Vec::new();
    // Other secure bits need CAP_SETPCAP, which a user has not in effect by now. They come last, as one forbids ambient capabilities.
    let lent = if creds.securebits & !KEEP_CAPS == 0 { 0 } else { SETPCAP };
    calls.push(prctl("PR_SET_KEEPCAPS", libc::PR_SET_KEEPCAPS, (creds.securebits & KEEP_CAPS != 0).into()));
    calls.push(capset(effective | lent, permitted | lent, inheritable));
    for capability in (0..CAPABILITIES).filter(|n| ambient >> n & 1 == 1) {
        let args = [libc::PR_CAP_AMBIENT as u64, libc::PR_CAP_AMBIENT_RAISE as u64, capability, 0, 0, 0];
        calls.push(Call::must("PR_CAP_AMBIENT", libc::SYS_prctl, args));
    }
    if lent != 0 {
        calls.push(prctl("PR_SET_SECUREBITS", libc::PR_SET_SECUREBITS, creds.securebits.into()));
        calls.push(capset(effective, permitted, inheritable));
    }
    if creds.no_new_privs {
        calls.push(prctl("PR_SET_NO_NEW_PRIVS", libc::PR_SET_NO_NEW_PRIVS, 1));
    }
    calls
}

/// Calls that take from a thread, which has the credentials `now`, the ids and capabilities that it had not `before`. They need no rights.
pub fn calls_back(now: &CredsImage, before: &CredsImage) -> Vec<Call> {
    let ids = |[real, current, ..]: [u32; 4]| [real, current, current, 0, 0, 0].map(u64::from);
    let [inheritable, permitted, effective] = [0, 1, 2].map(|set| before.caps[set] & now.caps[set.min(1)]);
    // The capabilities of a user who was root for a moment are gone.
    let left = if now.uids[1] == 0 && before.uids[1] != 0 { 0 } else { u64::MAX };
    vec![
        Call::must("setresgid", libc::SYS_setresgid, ids(before.gids)),
        Call::must("setresuid", libc::SYS_setresuid, ids(before.uids)),
        capset(effective & left, permitted & left, inheritable),
    ]
}

/// Whether processes in this user namespace may call setgroups(2). If an ordinary user has made the namespace, they may
/// not, and all have the groups of that user.
fn may_name_groups() -> bool {
    std::fs::read("/proc/self/setgroups").map_or(true, |text| text.trim_ascii() != b"deny")
}

fn set_groups(creds: &CredsImage) -> Result<Call, RestoreError> {
    if creds.groups.len() > MAX_GROUPS {
        return Err(RestoreError::Unfit(format!("it is in {} groups", creds.groups.len())));
    }
    let bytes: Vec<u8> = creds.groups.iter().flat_map(|group| group.to_le_bytes()).collect();
    let args = [creds.groups.len() as u64, 0, 0, 0, 0, 0];
    Ok(Call::must("setgroups", libc::SYS_setgroups, args).input(1, &bytes))
}

fn prctl(operation: &'static str, option: i32, value: u64) -> Call {
    Call::must(operation, libc::SYS_prctl, [option as u64, value, 0, 0, 0, 0])
}

fn capset(effective: u64, permitted: u64, inheritable: u64) -> Call {
    /// `_LINUX_CAPABILITY_VERSION_3`.
    const VERSION: u32 = 0x2008_0522;
    let low = [effective, permitted, inheritable].map(|caps| caps as u32);
    let high = [effective, permitted, inheritable].map(|caps| (caps >> 32) as u32);
    let bytes = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
    Call::must("capset", libc::SYS_capset, [0; 6])
        .input(0, &bytes(&[VERSION, 0]))
        .input(1, &bytes(&[low, high].concat()))
}
