//! Tests programs that are started away, or whose files are replaced: their memory moves while they run, and they keep their files.

use crate::steps::{WAIT, await_step, expect_at, go_on, start, tour};
use systest::lab::{Lab, Running};

/// Has 40 MiB. At the step `end`, it tells whether they are unchanged, and its program.
const LARGE: &str = r#"
import zlib
memory = os.urandom(40 << 20)
before = zlib.crc32(memory)
wait("end")
print(zlib.crc32(memory) == before, os.readlink("/proc/self/exe"))
"#;

/// Has a job run a script on node2, which finds a copy of Python in `./own`.
fn started_away(lab: &Lab, script: &str, large: &str) -> Running {
    lab.put("jobs/large.py", format!("{WAIT}{large}"));
    lab.sh_as(&lab.user(), "node1", "cp /usr/bin/python3 /srv/jobs/own").ok();
    let running = start(lab, &format!("wait('0'); os.execv('/bin/sh', ['sh', '-c', '{script}'])"));
    tour(lab, &["node2"]);
    await_step(lab, "end");
    running
}

/// Moves the job, and checks that the large memory has gone before the freeze.
#[track_caller]
pub fn moves_ahead(lab: &Lab, to: &str) {
    let report = lab.migrate_report("away", &format!("{to} --no-post-copy"));
    assert!(report["round_list"][0]["pages"].as_u64() >= Some(40 << 8), "to {to}: {report}");
    assert!(report["bytes"].as_u64().expect("bytes") < 80 << 20, "it has gone twice to {to}: {report}");
}

#[test]
fn their_memory_moves_before_the_freeze() {
    let lab = still_lab!(3);
    let orphan = "(./own large.py &) | cat";
    for (script, ways) in [
        ("./own large.py; :", &["node3", "home"][..]),
        ("exec ./own large.py", &["home", "node2"]),
        (orphan, &["node3", "home"]),
    ] {
        let running = started_away(&lab, script, LARGE);
        ways.iter().for_each(|to| moves_ahead(&lab, to));
        go_on(&lab, "end");
        assert_eq!(running.end().ok(), "True /srv/jobs/own\n", "{script}");
        lab.sh("node1", "rm /srv/jobs/*").ok();
    }
}

#[test]
fn their_files_can_be_replaced_but_not_overwritten() {
    let lab = still_lab!(3);
    let running = started_away(&lab, "./own large.py; :", LARGE);
    lab.until("node1", "test $(readlink /proc/$(pgrep -xf './own large.py')/exe) = /srv/jobs/own");
    lab.sh("node1", "cp /bin/true /srv/jobs/own").complains("Text file busy");
    lab.sh("node1", "install /bin/true /srv/jobs/own").ok();
    expect_at(&lab, "end", "node2");
    for to in ["node3", "home"] {
        moves_ahead(&lab, to);
        lab.sh("node1", "cp /bin/false /srv/jobs/own").ok();
    }
    go_on(&lab, "end");
    assert_eq!(running.end().ok(), "True /srv/jobs/own (deleted)\n");
}

#[test]
fn one_that_begins_during_the_way_home_is_the_program_there() {
    let lab = still_lab!(3);
    let next = "os.execvp('perl', ['perl', '-e', 'select $_, $_, $_, 0.01 until -e q(home); print readlink q(/proc/self/exe)'])";
    let running = started_away(
        &lab,
        "./own large.py; :",
        &format!("memory = os.urandom(40 << 20); wait('end'); {next}"),
    );
    lab.set("migration_bandwidth=10000000");
    let moving = lab.start("node1", "migrate --no-post-copy job:away home");
    lab.until("node1", "test $(ps -o rss= -C own) -gt 4000");
    go_on(&lab, "end");
    moving.end().ok();
    lab.sh("node1", "touch /srv/jobs/home").ok();
    assert_eq!(running.end().ok(), "/usr/bin/perl");
}

/// A limit of the deputy's stands for a home with less memory than the host: execve(2) fails when the old program is gone.
#[test]
fn one_that_home_has_no_room_for_goes_on_away() {
    let lab = still_lab!(3);
    let source =
        "char array[1 << 30]; int main() { while (access(\"end\", 0)) usleep(10000); return array[7]; }";
    lab.sh("node1", &format!("echo '{source}' | cc -include unistd.h -xc -o /srv/jobs/wide -")).ok();
    let program = "from resource import *; setrlimit(RLIMIT_AS, (1 << 29, -1)); wait('0')
setrlimit(RLIMIT_AS, (-1, -1)); os.execv('./wide', ['wide'])";
    let running = start(&lab, program);
    tour(&lab, &["node2"]);
    lab.until("node1", "mosps | grep 'node2.*wide'");
    // Whether this succeeds depends on the daemon's right to lift limits.
    lab.sh("node1", "migrate --stop job:away home");
    lab.sh("node1", "touch /srv/jobs/end").ok();
    running.end().ok();
}

#[test]
fn a_program_that_is_removed_or_replaced_moves_and_stays_itself() {
    let lab = still_lab!(3);
    let program = r#"
size = os.path.getsize("own")
for step in range(6):
    if step == int(sys.argv[1]):
        os.unlink("own")
        if step: open("own", "w").close()
    wait(str(step))
    assert len(open("/proc/self/exe", "rb").read()) == size, step
"#;
    for step in [0, 1] {
        lab.put("jobs/own.py", format!("{WAIT}{program}"));
        let running = start(
            &lab,
            &format!("os.system('cp /usr/bin/python3 own'); os.execv('own', ['./own', 'own.py', '{step}'])"),
        );
        tour(&lab, &["node2", "node1", "node2", "node3", "node1", "node2"]);
        running.end().ok();
        lab.sh("node1", "rm /srv/jobs/*").ok();
    }
}

#[test]
fn one_that_is_removed_at_its_start_is_the_program_at_home() {
    let lab = still_lab!(3);
    let program = "size = os.stat('own').st_size; os.unlink('own'); wait('end'); assert os.stat('/proc/self/exe').st_size == size";
    for way in [&["home"][..], &["home --stop"], &["node3", "home"]] {
        let running = started_away(&lab, "echo >>own; ./own large.py; exit", program);
        way.iter().for_each(|to| _ = lab.migrate("away", to));
        go_on(&lab, "end");
        running.end().ok();
        lab.sh("node1", "rm /srv/jobs/*").ok();
    }
}

#[test]
fn one_that_its_script_has_left_in_the_background_moves_on() {
    let lab = still_lab!(3);
    started_away(&lab, "./own large.py >said 2>&1 &", LARGE).end().ok();
    lab.until("node1", "mosps | grep 'node2.*large.py'");
    ["node3", "node2", "home"].iter().for_each(|to| moves_ahead(&lab, to));
    go_on(&lab, "end");
    assert_eq!(lab.until("node1", "grep . /srv/jobs/said"), "True /srv/jobs/own\n");
}

#[test]
fn each_start_finds_the_loader_as_it_is_at_home() {
    let lab = still_lab!(2);
    lab.put("nothing.c", "int main(void) {}");
    let script = "mount -t tmpfs none /opt && cp /lib64/ld-linux-x86-64.so.2 /opt/ld-own.so
        cc -Wl,--dynamic-linker=/opt/ld-own.so /srv/nothing.c -o /srv/nothing";
    lab.sh("node1", script).ok();
    let program = "for step in range(4): wait(str(step)); print([os.system('/srv/nothing 2>/dev/null') >> 8 for _ in range(3)])";
    let running = start(&lab, program);
    tour(&lab, &["node2"]);
    for (step, change) in [("1", "chmod -x"), ("2", "chmod +x"), ("3", "rm")] {
        expect_at(&lab, step, "node2");
        lab.sh("node1", &format!("{change} /opt/ld-own.so")).ok();
        go_on(&lab, step);
    }
    assert_eq!(running.end().ok(), "[0, 0, 0]\n[126, 126, 126]\n[0, 0, 0]\n[127, 127, 127]\n");
}
