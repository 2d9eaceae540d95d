//! Tests jobs that put themselves into a sandbox of landlock(7).

use crate::steps::{self, expect_at, go_on};
use std::fs;
use systest::lab::{Lab, wait_for};
use systest::skip;

/// Forbids all that the kernel can forbid, as `xz` does, but for reading one file. A step shows in the length of a file
/// that is open already.
const CONFINED: &str = r#"
import ctypes, errno, struct, threading
c = ctypes.CDLL(None)
for name in "allowed", "secret": open(name, "w").close()
steps = open("steps", "wb", 0)
def wait():
    steps.write(b".")
    while not os.path.exists(f"{steps.tell()}.on"): time.sleep(0.01)
version = c.syscall(444, 0, 0, 1)
rules = c.syscall(444, struct.pack("QQQ", 0x1fff, 3 * (version >= 4), 3 * (version >= 6)), 24, 0)
c.syscall(445, rules, 1, struct.pack("=Qi", 4, os.open("allowed", os.O_PATH)), 0)
c.prctl(38, 1, 0, 0, 0); assert c.syscall(446, rules, 0) == 0; os.close(rules)
def attempt(call, *arguments):
    try: call(*arguments); print("done")
    except OSError as error: print(errno.errorcode[error.errno])
for call in (open, "secret"), (os.unlink, "secret"), (os.posix_spawn, "/bin/true", ["true"], {}), (open, "allowed"):
    wait()
    thread = threading.Thread(target=lambda: (wait(), attempt(*call))); thread.start(); thread.join()
"#;

#[test]
fn a_sandbox_holds_wherever_the_job_is() {
    require_labs!();
    if !linux::landlock::is_here() {
        return skip("a_sandbox_holds_wherever_the_job_is", "this kernel has no Landlock");
    }
    let lab = Lab::still(3, &[]);
    let running = steps::start(&lab, CONFINED);
    let mut step = 0;
    let mut next = |at: &str, to: &str| {
        step += 1;
        wait_for("a step", || (fs::read(lab.srv("node1", "jobs/steps")).ok()?.len() == step).then_some(()));
        wait_for(at, || (lab.job("node1", "away")?["node"] == at).then_some(()));
        lab.sh("node1", &format!("migrate job:away {to}")).ok();
        go_on(&lab, &step.to_string());
    };
    for (out, on) in
        [("node2", "node2"), ("node2", "node3"), ("node2 --stop", "node2"), ("node2", "node3 --stop")]
    {
        next("node1", out);
        next("node2", on);
    }
    assert_eq!(running.end().ok(), "EACCES\nEACCES\nEACCES\ndone\n");
}

#[test]
fn no_new_privs_alone_is_no_sandbox() {
    require_labs!();
    if !linux::bpf::prepare() {
        return skip("no_new_privs_alone_is_no_sandbox", "only BPF tells the two apart");
    }
    let lab = Lab::still(3, &[]);
    let running =
        steps::start(&lab, "import ctypes; ctypes.CDLL(None).prctl(38, 1, 0, 0, 0); wait('0'); wait('1')");
    steps::tour(&lab, &["node2"]);
    expect_at(&lab, "1", "node2");
    go_on(&lab, "1");
    running.end().ok();
}
