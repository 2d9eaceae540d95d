//! Tests the installed files that guests read from their host's disk.

use systest::lab::{Lab, Running, wait_for, wait_until};
use systest::skip;

/// Has the file open and mapped, runs each line of `/srv/go`, and then tells the first byte as both show it.
const READER: &str = "import mmap, os
exec(open('/srv/go').read())
fd = os.open('/opt/file', os.O_RDONLY); mapped = mmap.mmap(fd, 0, prot=mmap.PROT_READ)
while True:
    with open('/srv/said', 'wb') as said: said.write(mapped[:1] + (os.pread(fd, 1, 0) if fd else b''))
    exec(open('/srv/go').read())";

/// Two nodes with an `/opt` of their own. `None`: this machine has no passthrough for new files.
fn lab() -> Option<Lab> {
    let has_it =
        std::fs::read_to_string("/proc/kallsyms").is_ok_and(|all| all.contains("fuse_passthrough_mmap"));
    if !has_it || linux::kernel::version() < (6, 9) {
        skip("the kernel lacks FUSE passthrough");
        return None;
    }
    let is_machines_root =
        std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|ids| ids.contains("4294967295"));
    if !is_machines_root || !std::path::Path::new("/usr/bin/fincore").exists() {
        skip("this is a user namespace, or there is no fincore");
        return None;
    }
    let lab = Lab::still(2, &[]);
    if !["ext2/ext3", "xfs", "btrfs"].contains(&lab.sh("node1", "stat -f -c %T /srv").ok().trim()) {
        skip("no file of this file system is hashed");
        return None;
    }
    lab.sh("node1", "mkfifo /srv/go /srv/said").ok();
    lab.put("reader.py", READER);
    for node in ["node1", "node2"] {
        lab.sh(node, "mkdir /srv/opt && mount --bind /srv/opt /opt").ok();
    }
    Some(lab)
}

fn install(lab: &Lab, node: &str, byte: char) {
    lab.sh(node, &format!("yes {byte} | head -c 1M >/srv/new && install -m 644 /srv/new /opt/file")).ok();
}

fn ask(lab: &Lab, line: &str) -> String {
    lab.sh("node1", &format!("echo \"{line}\" >/srv/go && cat /srv/said")).ok()
}

fn is_away(lab: &Lab) -> bool {
    lab.place("reader") == "node2"
}

fn end(lab: &Lab, job: Running) {
    lab.sh("node1", "echo 'os._exit(0)' >/srv/go").ok();
    job.end().ok();
    lab.await_end("reader");
}

/// Starts a reader on node 2. Says too whether it maps that node's own file, whose pages then cannot be dropped.
fn start(lab: &Lab) -> (Running, bool) {
    let job = lab.start_away("reader", "mosrun -J reader /usr/bin/python3 -S /srv/reader.py");
    assert_eq!(ask(lab, ""), "aa");
    let drop_pages = "sync file && dd if=file iflag=nocache count=0 && fincore -nro PAGES file";
    let is_leased = "grep -q \"LEASE.*:$(stat -c %i file) \" /proc/locks";
    (job, lab.sh("node2", &format!("cd /opt && {is_leased} && {drop_pages} || echo 0")).ok() != "0\n")
}

/// Starts a reader of the host's own file. The first ones only have the hashes made.
fn start_on_own_file(lab: &Lab) -> Running {
    ["node1", "node2"].iter().for_each(|node| install(lab, node, 'a'));
    wait_for("a mapping of the host's file", || match start(lab) {
        (job, true) => Some(job),
        (job, false) => {
            end(lab, job);
            None
        }
    })
}

#[test]
fn a_job_is_home_before_an_installed_file_is_written() {
    require_labs!();
    let Some(lab) = lab() else { return };
    // The kernel would let the writer go on by itself after 45 s.
    let write = "printf b | timeout 40 dd of=/opt/file conv=notrunc";
    for (node, line, bytes) in [
        (Some("node1"), "", "bb"),
        (Some("node2"), "", "aa"),
        (None, "os.write(os.open('/opt/file', os.O_WRONLY), b'b')", "bb"),
        (None, "os.truncate('/opt/file', 0); os.truncate('/opt/file', 1)", "\0\0"),
    ] {
        let job = start_on_own_file(&lab);
        node.map(|node| lab.sh(node, write).ok());
        assert_eq!(ask(&lab, line), bytes, "{node:?} {line}");
        wait_until("the job at home", || !is_away(&lab));
        lab.migrate("reader", "node2");
        assert_eq!(ask(&lab, ""), bytes, "{node:?} {line}, away again");
        end(&lab, job);
    }
}

#[test]
fn a_job_keeps_its_installed_file_through_upgrades_of_both_nodes() {
    require_labs!();
    let Some(lab) = lab() else { return };
    let job = start_on_own_file(&lab);
    // As with a library, only the mapping is left.
    assert_eq!(ask(&lab, "os.close(fd); os.close(fd + 1); fd = 0"), "a");
    // The job comes back to the sandbox that it has left.
    lab.migrate_along("reader", ["home", "node2"]);
    install(&lab, "node1", 'b');
    install(&lab, "node2", 'c');
    assert_eq!(ask(&lab, "fd = os.open('/opt/file', os.O_RDONLY)"), "ab");
    assert!(is_away(&lab));
    for node in ["home", "node2"] {
        lab.migrate("reader", node);
        assert_eq!(ask(&lab, "fd = os.open('/opt/file', os.O_RDONLY)"), "ab", "at {node}");
    }
    end(&lab, job);
}

#[test]
fn a_job_that_cannot_leave_never_reads_the_hosts_changed_file() {
    require_labs!();
    let Some(lab) = lab() else { return };
    let job = start_on_own_file(&lab);
    // No move takes an `O_PATH` descriptor of a pipe along.
    assert_eq!(ask(&lab, "os.open(f'/proc/self/fd/{os.pipe()[0]}', os.O_PATH)"), "aa");
    // It is paused after 23 s, and the write happens after 45 s. In between it must not run for a moment.
    let watch = "import time\nend = time.time() + 33\nwhile mapped[:1] == b'a' and time.time() < end: time.sleep(0.001)\nos._exit(0)";
    lab.sh("node1", &format!("echo \"{watch}\" >/srv/go")).ok();
    lab.sh("node2", "printf b | dd of=/opt/file conv=notrunc").ok();
    assert_eq!(job.end().status, 121);
}
