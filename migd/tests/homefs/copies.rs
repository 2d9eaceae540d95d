//! Files that the host has as well are not sent. Where the two differ, the guest sees home's.

use crate::support::{BYTES_TO_HOST, Join, Mounted, dice, mounted};
use nix::mount::{MsFlags, mount};
use std::fs::{self, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::Ordering;

const LENGTH: usize = 8 << 20;

fn bytes(seed: u64) -> Vec<u8> {
    let mut dice = dice(seed);
    (0..LENGTH / 4).flat_map(|_| (dice(1 << 31) as u32).to_le_bytes()).collect()
}

/// Reads a file as a guest, again until the host has had the time to open its own copy. Returns the least number of
/// bytes that home has sent for a read.
fn read(m: &Mounted, file: &Path, expected: &[u8]) -> u64 {
    // As long as somebody may write the file, the host keeps no pages from one open to the next.
    let folder = m.directory(file.parent().expect("a folder"));
    let at_home =
        format!("/proc/self/fd/{}/{}", folder.as_raw_fd(), file.file_name().expect("a name").display());
    let _writer = fs::File::options().append(true).open(at_home).expect("opened");
    m.arrive();
    let sent = |_| {
        let before = BYTES_TO_HOST.load(Ordering::Relaxed);
        assert!(fs::read(m.path(file)).expect("read") == expected, "{} has other contents", file.display());
        std::thread::sleep(std::time::Duration::from_millis(20));
        BYTES_TO_HOST.load(Ordering::Relaxed) - before
    };
    (0..20).map(sent).min().expect("some")
}

#[test]
fn what_the_host_has_is_not_sent() {
    in_own_process!();
    mounted(Join::Memory, |m| {
        let (file, secret, other) =
            (m.scratch.join("file"), m.scratch.join("secret"), m.scratch.join("other"));
        let mut contents = bytes(1);
        fs::write(&file, &contents).expect("written");
        let sent = read(m, &file, &contents);
        assert!(sent < LENGTH as u64 / 20, "{sent} bytes were sent of a file that the host has");

        fs::write(&secret, &contents).expect("written");
        fs::set_permissions(&secret, Permissions::from_mode(0o600)).expect("set");
        let sent = read(m, &secret, &contents);
        assert!(sent >= LENGTH as u64, "the host has told of a file that not everybody may read");

        // From here on the host has another file of this name, which differs from the middle on.
        fs::write(&other, &contents).expect("written");
        mount(Some(&other), &file, None::<&str>, MsFlags::MS_BIND, None::<&str>).expect("mounted");
        let rest = bytes(2);
        contents[LENGTH / 2..].copy_from_slice(&rest[LENGTH / 2..]);
        fs::write(&other, &contents).expect("written");
        let at_home = bytes(1);
        let sent = read(m, &file, &at_home);
        assert!(
            (LENGTH as u64 / 3..LENGTH as u64).contains(&sent),
            "{sent} bytes were sent of a file half of which the host has"
        );
    });
}
