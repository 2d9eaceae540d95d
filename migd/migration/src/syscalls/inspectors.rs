//! Programs that tell of the machine: its processes, mounts and network. They read that in `/proc`, which shows a guest only its
//! house, so they are started at home.
//!
//! Such a program is known by its name. Nothing reports a look into `/proc`, and a move in the middle of it would come too late.

use super::{memory, program};
use linux::seccomp::Call;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const OF_PROCESSES: &str = "fuser htop killall lsof pgrep pidof pidwait pkill pmap ps pstree pwdx top w";
const OF_MOUNTS: &str = "df findmnt lsblk mount mountpoint";
const OF_NETWORK: &str = "arp ifconfig ip netstat route ss";
/// Options with which hostname(1) lists the addresses of the machine. Without them it is right away from home.
const ALL_ADDRESSES: [&[u8]; 4] = [b"-I", b"--all-ip-addresses", b"-A", b"--all-fqdns"];

/// The name of the program at this path, if that is one of them. The program need not exist.
pub fn name_of<'a>(call: &Call, path: &'a Path) -> Option<&'a str> {
    // A user's own `./top` is something else.
    let name = path.file_name()?.to_str().filter(|_| is_among_commands(path))?;
    let is_listed = [OF_PROCESSES, OF_MOUNTS, OF_NETWORK]
        .iter()
        .flat_map(|names| names.split(' '))
        .any(|one| one == name);
    let lists_addresses = || first_argument(call).is_some_and(|word| ALL_ADDRESSES.contains(&&word[..]));
    (is_listed || name == "hostname" && lists_addresses()).then_some(name)
}

fn is_among_commands(path: &Path) -> bool {
    path.parent()
        .and_then(Path::file_name)
        .is_some_and(|folder| matches!(folder.as_bytes(), b"bin" | b"sbin"))
}

fn first_argument(call: &Call) -> Option<Vec<u8>> {
    let list = call.args[if call.nr == libc::SYS_execveat { 2 } else { 1 }];
    let mut address = [0; 8];
    memory::read(call.tid, list.checked_add(8)?, &mut address).ok()?;
    program::string(call.tid, u64::from_ne_bytes(address))
}
