//! Tests jobs on disks whose numbers mislead. The subvolumes of btrfs have the same inode numbers, and `/proc` gives them all one device.

use crate::files::strangers::run_in;
use crate::steps::{WAIT, as_user, await_step, go_on, save_and_restore, start, tour};
use systest::lab::Lab;
use systest::skip;

/// A lab with the subvolume `a` and its snapshot `b` in `/srv/jobs`. Each has a mount of its own, as `/` and `/home` have on Fedora.
/// Their files `1` to `3` begin with the subvolume's name.
fn with_twins() -> Option<Lab> {
    const TWINS: &str = r#"set -e; cd /srv/jobs; umask 0
btrfs subvolume create top/a; chmod 777 top/a; mkdir top/a/folder; truncate -s 4096 top/a/1 top/a/2 top/a/3
btrfs subvolume snapshot top/a top/b
for name in a b; do mkdir $name; mount --bind top/$name $name; for n in 1 2 3; do printf $name 1<>$name/$n; done; done
umount top"#;
    let lab = Lab::still(3, &[]);
    let disk = "cd /srv/jobs; mkdir top; truncate -s 4G disk && mkfs.btrfs -q disk && mount -o loop disk top";
    let made = lab.sh("node1", disk);
    if made.status != 0 {
        skip(&format!("no btrfs: {}", made.stderr.trim()));
        return None;
    }
    lab.sh("node1", TWINS).ok();
    Some(lab)
}

/// Gives the subvolume `b` a quota.
fn limit(lab: &Lab, size: &str) {
    let counts = "cd /srv/jobs; btrfs quota enable b && btrfs quota rescan -w b";
    lab.sh("node1", &format!("{counts} && btrfs qgroup limit {size} b")).ok();
}

#[test]
fn mapped_files_with_one_inode_number_stay_two() {
    require_labs!();
    require_linux!(6, 7, "mapped files that stay away");
    const MAPS: &str = include_str!("../../../programs/files/subvolumes/maps.py");
    let Some(lab) = with_twins() else { return };
    run_in(&lab, MAPS, &["node2", "node1", "node2", "node3", "node1"]);
}

#[test]
fn a_strangers_mapping_of_the_twin_holds_no_job_at_home() {
    require_labs!();
    require_linux!(6, 7, "mapped files that stay away");
    const STRANGER: &str = r#"
import mmap
memory = [mmap.mmap(os.open(f"/srv/jobs/b/{n}", os.O_RDONLY), 0, prot=1) for n in "12"]; wait("stranger")
"#;
    const MAPS: &str = r#"
import mmap
reader = open("a/1"); own = mmap.mmap(os.open("a/1", os.O_RDWR), 0); wait("1"); wait("2"); wait("3")
common = mmap.mmap(os.open("b/2", os.O_RDWR), 0)
assert "maps as well" in at_home("migrate job:away node2 2>&1 | tr -d '\\n'")
"#;
    let Some(lab) = with_twins() else { return };
    lab.put("stranger.py", format!("{WAIT}{STRANGER}"));
    let _stranger = lab.start("node1", "/usr/bin/python3 /srv/stranger.py");
    await_step(&lab, "stranger");
    run_in(&lab, MAPS, &["node2", "node1", "node2", "node1"]);
}

#[test]
fn no_write_is_lost_to_the_quota_of_a_subvolume() {
    require_labs!();
    const FILLS: &str = r#"
written = 0
try:
    for n in range(100):
        with open(f"b/folder/{n}", "wb", 0) as file: written += file.write(bytes(900_000))
except OSError as error: assert "quota" in error.strerror, error
stored = int(at_home("printf $(cat b/folder/* | wc -c)"))
assert 0 < written == stored < 4_000_000, (written, stored)
"#;
    let Some(lab) = with_twins() else { return };
    limit(&lab, "3M");
    run_in(&lab, FILLS, &["node2"]);
}

#[test]
fn a_write_that_meets_a_new_quota_is_named_and_ends_all_changes() {
    require_labs!();
    const FILLS: &str = r#"
wait("0")
try:
    with open("b/new", "wb", 0) as file: file.write(b"first"); wait("limit"); file.write(bytes(100_000))
finally: os.mkdir("after")
"#;
    let Some(lab) = with_twins() else { return };
    let running = start(&lab, FILLS);
    tour(&lab, &["node2"]);
    await_step(&lab, "limit");
    limit(&lab, "1K");
    go_on(&lab, "limit");
    let ran = running.end();
    assert!(ran.stderr.contains("could not write all of \"/srv/jobs/b/new\"\n  why:  Quota"), "{ran:?}");
    assert!(ran.status != 0 && !lab.srv("node1", "jobs/after").exists(), "{ran:?}");
}

#[test]
fn a_change_shows_in_each_subvolume() {
    require_labs!();
    const READS: &str = r#"
data = os.urandom(1 << 20)
for name in "new", "a/new", "b/new", "a/next", "next":
    with open(name, "w+b", 0) as file:
        file.write(data)
        assert os.pread(file.fileno(), 2 << 20, 0) == data, name
        at_home(f"printf new 1<>{name}"); assert os.pread(file.fileno(), 3, 0) == b"new", name
"#;
    let Some(lab) = with_twins() else { return };
    // Snapper has the use counted, without a limit.
    lab.sh("node1", "btrfs quota enable /srv/jobs/b").ok();
    run_in(&lab, READS, &["node2"]);
}

#[test]
fn a_restored_program_watches_its_own_subvolume() {
    require_labs!();
    const WATCHES: &str = r#"
import ctypes, struct
libc = ctypes.CDLL(None); events = libc.inotify_init1(os.O_NONBLOCK)
twins = [os.open(name, os.O_RDONLY) for name in ("a", "a/folder")]
watches = {name: libc.inotify_add_watch(events, name, 4) for name in (b"b", b"b/folder", b"a/1")}
wait("0")
for name, number in watches.items(): os.utime(name); assert struct.pack("i", number) in os.read(events, 999)[-16:-12]
"#;
    let Some(lab) = with_twins() else { return };
    save_and_restore(&lab, "", WATCHES, "true");
}

#[test]
fn an_ordinary_users_image_has_a_removed_file_once() {
    require_labs!();
    const MAPS: &str = r#"
import mmap
files = [os.open(f"{name}/3", os.O_RDWR) for name in "ab"]; os.unlink("a/3"); os.unlink("b/3")
memories = [mmap.mmap(file, 0) for file in files]
wait("0")
for memory in memories: memory[1] = memory[0]
assert [os.read(file, 2) for file in files] == [b"aa", b"bb"]
"#;
    let Some(lab) = with_twins() else { return };
    let user = lab.user();
    lab.sh("node1", &format!("chown {user}:$(id -g {user}) /srv/jobs/[ab]/3")).ok();
    save_and_restore(&lab, &as_user(&lab), MAPS, "true");
}

#[test]
fn a_guest_copies_away_and_goes_home_for_a_snapshot() {
    require_labs!();
    const SAVES: &str = r#"
assert os.system("echo new >a/new; cp a/new a/copy") == 0; wait("1")
assert os.system("btrfs -q subvolume snapshot a a/saved") == 0 and open("a/saved/copy").read() == "new\n"
"#;
    let Some(lab) = with_twins() else { return };
    run_in(&lab, SAVES, &["node2", "node3"]);
}

#[test]
fn an_image_opens_when_its_disk_has_got_another_number() {
    // A dump takes no samples of the files of a program that hears of reads.
    const USES: &str = r#"
import ctypes, mmap, struct
log = open("d/log", "w+b", 0); log.write(b"text"); memory = mmap.mmap(log.fileno(), 0, mmap.MAP_PRIVATE)
libc = ctypes.CDLL(None); events = libc.inotify_init(); libc.inotify_add_watch(events, b"d/folder", 0x101)
wait("0"); open("d/folder/new", "w")
assert memory[:] == b"text" and struct.unpack_from("2i", os.read(events, 99)) == (1, 0x100)
"#;
    let lab = still_lab!(3);
    let disk = "cd /srv/jobs; mkdir d; mkfs.ext4 -q disk 8M && mount -o loop disk d && mkdir -m 777 d/folder";
    if lab.sh("node1", disk).status != 0 {
        return skip("needs loop devices");
    }
    let reboot = "cd /srv/jobs; mount -o remount,ro d && cp disk same && mount -o loop same d";
    save_and_restore(&lab, "", USES, reboot);
}
