//! Tests jobs that work on an overlay, as in a container. Its writes are treated like those on NFS, and its layers like a rollback of ZFS.

use crate::files::strangers::run_in;
use crate::steps::{await_step, go_on, start, tour};
use systest::lab::Lab;
use systest::skip;

/// A lab with the overlay `over`, whose layers are on the tmpfs `disk`.
fn with_overlay() -> Option<Lab> {
    const MOUNTS: &str = "set -e; cd /srv/jobs; umask 0; mkdir disk over; mount -t tmpfs -o size=2G none disk; cd disk; mkdir low up work
mount -t overlay -o lowerdir=low,upperdir=up,workdir=work none ../over";
    let lab = Lab::still(3, &[]);
    if lab.sh("node1", MOUNTS).status != 0 {
        skip("no overlay can be mounted here");
        return None;
    }
    Some(lab)
}

#[test]
fn home_has_each_write_when_it_hears_from_the_writer() {
    require_labs!();
    const WRITES: &str = r#"
at_home("mkdir sync; mount -t tmpfs -o size=2G,sync none sync")
for name in "over/log", "sync/log":
    log = open(name, "wb", 0)
    for _ in range(2000): log.write(b"line\n")
    assert at_home(f"printf $(grep -cx line {name})") == "2000"
"#;
    let Some(lab) = with_overlay() else { return };
    run_in(&lab, WRITES, &["node2"]);
}

#[test]
fn the_close_reports_a_write_that_has_failed() {
    require_labs!();
    const WRITES: &str = r#"
import errno
wait("0"); file = os.open("over/file", os.O_WRONLY | os.O_CREAT); os.write(file, bytes(4096)); wait("1")
try: print(os.write(file, b"x" * 32 * 4096), file=sys.stderr); os.close(file)
except OSError as error: print(errno.errorcode[error.errno], file=sys.stderr)
"#;
    let Some(lab) = with_overlay() else { return };
    let running = start(&lab, WRITES);
    tour(&lab, &["node2"]);
    await_step(&lab, "1");
    lab.sh("node1", "mount -o remount,size=64k /srv/jobs/disk").ok();
    go_on(&lab, "1");
    let ran = running.end();
    let is_told = ["131072", "ENOSPC", "over/file"].iter().all(|part| ran.stderr.contains(part));
    assert!(is_told && ran.status != 0, "{ran:?}");
}

#[test]
fn a_change_in_a_layer_is_seen_without_an_event() {
    require_labs!();
    const LOOKS: &str = r#"
at_home("echo >disk/low/file; sleep 0.2")
for _ in range(9): assert os.stat("over/file").st_size == 1
at_home("echo >>disk/low/file")
while os.stat("over/file").st_size == 1: time.sleep(0.05)
"#;
    let Some(lab) = with_overlay() else { return };
    run_in(&lab, LOOKS, &["node2"]);
}
