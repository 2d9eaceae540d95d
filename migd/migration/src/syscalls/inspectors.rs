//! Programs that tell of the machine: its processes, mounts and network. They read that in `/proc`, which shows a guest only its
//! house, so they are started at home.
//!
//! Such a program is known by its name, or by a file of `/proc` among its arguments. Nothing reports a look into
//! `/proc`, and a move in the middle of it would come too late.

use super::{SupervisorHooks, memory, program};
use linux::seccomp::Call;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const OF_PROCESSES: &str = "fuser htop killall lsof pgrep pidof pidwait pkill pmap ps pstree pwdx top w";
const OF_MOUNTS: &str = "df findmnt lsblk mount mountpoint";
const OF_NETWORK: &str = "arp ifconfig ip netstat route ss";
/// Options with which hostname(1) lists the addresses of the machine. Without them it is right away from home.
const ALL_ADDRESSES: [&[u8]; 4] = [b"-I", b"--all-ip-addresses", b"-A", b"--all-fqdns"];

/// Most arguments that are looked at.
const MOST_ARGUMENTS: usize = 16;

/// The name of the program at this path, if that is one of them. The program need not exist.
pub fn name_of<'a>(call: &Call, path: &'a Path, hooks: &dyn SupervisorHooks) -> Option<&'a str> {
    // The way to the house's `/proc` leads through home's files, which this process serves itself.
    let is_guest = |pid| linux::apart::ask(|| hooks.is_relative(pid));
    if arguments(call).any(|word| is_of_the_machine(&word, is_guest)) {
        return path.file_name()?.to_str();
    }
    // A user's own `./top` is something else.
    let name = path.file_name()?.to_str().filter(|_| is_among_commands(path))?;
    let is_listed = [OF_PROCESSES, OF_MOUNTS, OF_NETWORK]
        .iter()
        .flat_map(|names| names.split(' '))
        .any(|one| one == name);
    let lists_addresses = || arguments(call).next().is_some_and(|word| ALL_ADDRESSES.contains(&&word[..]));
    (is_listed || name == "hostname" && lists_addresses()).then_some(name)
}

fn is_among_commands(path: &Path) -> bool {
    path.parent()
        .and_then(Path::file_name)
        .is_some_and(|folder| matches!(folder.as_bytes(), b"bin" | b"sbin"))
}

/// Whether a path leads to something that a house has otherwise than home: mounts, the network, a process that is no guest.
fn is_of_the_machine(path: &[u8], is_guest: impl Fn(i32) -> bool) -> bool {
    let Some(below) = path.strip_prefix(b"/proc/") else { return path == b"/etc/mtab" };
    let mut parts = below.split(|&byte| byte == b'/');
    let first = parts.next().unwrap_or_default();
    let name = match str::from_utf8(first).ok().and_then(|word| word.parse().ok()) {
        Some(pid) if !is_guest(pid) => return true,
        None if !first.ends_with(b"self") => Some(first),
        _ => parts.next(),
    };
    matches!(name, Some(b"mounts" | b"mountinfo" | b"net"))
}

/// The first arguments behind the program's name.
fn arguments(call: &Call) -> impl Iterator<Item = Vec<u8>> {
    let list = call.args[if call.nr == libc::SYS_execveat { 2 } else { 1 }];
    let one = move |number: u64| {
        let mut address = [0; 8];
        memory::read(call.tid, list.checked_add(8 * number)?, &mut address).ok()?;
        program::string(call.tid, Some(u64::from_ne_bytes(address)).filter(|&at| at != 0)?)
    };
    (1..).map_while(one).take(MOST_ARGUMENTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_tell_of_the_machine() {
        let tells = |path: &str| is_of_the_machine(path.as_bytes(), |pid| pid == 700);
        let of_home = "/proc/mounts /etc/mtab /proc/net/dev /proc/self/mountinfo /proc/700/net/tcp /proc/9 /proc/1/comm";
        let of_house =
            "/proc /proc/ /proc/cpuinfo /proc/self/fd/3 /proc/700/status /proc/sys/net /srv/proc/9 9";
        assert!(of_home.split(' ').all(tells) && !of_house.split(' ').any(tells));
    }
}
