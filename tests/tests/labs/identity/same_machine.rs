//! Tests that a job finds home's machine on a host, or stays at home: accounts, core files, start times, PIDs, CPUs, the
//! kernel's name and confinement.

use crate::steps::{await_step, expect_at, go_on, pass_at, tour};
use std::collections::BTreeSet;
use std::fs;
use systest::lab::{Lab, Running, wait_for, wait_until};
use systest::skip;

const AS_4321: &str = "setpriv --reuid 4321 --regid 4321 --clear-groups";

fn lab() -> Lab {
    let lab = Lab::still(3, &[]);
    lab.put("machine.py", include_str!("../../../programs/identity/same_machine/machine.py"));
    lab
}

/// Starts a job of `machine.py`. `prefix` stands before `mosrun`.
fn start(lab: &Lab, prefix: &str, job: &str) -> Running {
    let running = lab.start(
        "node1",
        &format!("cd /srv/jobs; {prefix} mosrun -J away /usr/bin/python3 ../machine.py {job}"),
    );
    await_step(lab, "0");
    running
}

/// Has a node read other contents in a file.
fn cover(lab: &Lab, node: &str, path: &str, script: &str) {
    lab.sh(
        node,
        &format!("copy=$(mktemp); chmod 644 $copy; {{ {script}; }} >$copy; mount --bind $copy {path}"),
    )
    .ok();
}

fn add_account(lab: &Lab, node: &str, name: &str) {
    cover(lab, node, "/etc/passwd", &format!("cat /etc/passwd; echo {name}:x:4321:4321::/:/bin/sh"));
}

/// Expects that `migrate` and its `--explain` refuse a move in these words.
#[track_caller]
fn expect_refusal(lab: &Lab, node: &str, words: &str) {
    for options in ["--explain", ""] {
        let ran = lab.sh("node1", &format!("migrate {options} job:away {node} 2>&1"));
        assert!(ran.status == 4 && ran.stdout.contains(words), "{options}: {ran:?}");
    }
}

#[test]
fn another_person_with_the_same_number_does_not_reach_a_guest() {
    require_labs!();
    let lab = lab();
    add_account(&lab, "node1", "ada");
    add_account(&lab, "node2", "bob");
    let job = start(&lab, AS_4321, "capabilities");
    expect_refusal(&lab, "node2", "user number 4321 is ada at home, but is bob there");
    tour(&lab, &["node3"]);
    expect_at(&lab, "1", "node3");
    // Node 3 has no account for the number. Whoever gets it there finds the guests closed, and sends them home.
    let look = "for pid in $(pgrep -x 'python3|sleep'); do ls /proc/$pid/cwd/ 2>&1; done";
    let seen = lab.sh("node3", &format!("{AS_4321} sh -c \"{}\"", look.replace('$', "\\$"))).stdout;
    assert_eq!(seen.matches("Permission denied").count(), 2, "{seen}");
    add_account(&lab, "node3", "eve");
    lab.await_place("away", "node1");
    go_on(&lab, "1");
    job.end().ok();
}

#[test]
fn a_shielded_guest_finds_no_capability() {
    require_labs!();
    let lab = lab();
    let job = start(&lab, AS_4321, "capabilities");
    tour(&lab, &["node2", "node3"]);
    job.end().ok();
}

/// Runs `crash` under a parent that prints whether its status has the core flag.
const TELLS_CORE: &str = "perl -e 'system @ARGV; print $? & 255'";

#[test]
fn a_guest_leaves_its_own_core_file() {
    require_labs!();
    if fs::read_to_string("/proc/sys/kernel/core_pattern").expect("read") != "core\n" {
        return skip("needs `core` as kernel.core_pattern");
    }
    let lab = lab();
    let job = start(&lab, &format!("{AS_4321} {TELLS_CORE}"), "crash");
    tour(&lab, &["node2"]);
    pass_at(&lab, "1", "node2");
    assert_eq!(job.end().ok(), (0x80 | libc::SIGABRT).to_string());
    assert_eq!(
        lab.sh("node1", "cd /srv/jobs; grep -la step-4711-of core* | wc -l; ls core* | wc -l").ok(),
        "1\n1\n"
    );
}

#[test]
fn no_program_of_a_host_gets_the_memory_of_a_crash() {
    require_labs!();
    let lab = lab();
    cover(&lab, "node1", "/proc/sys/kernel/core_pattern", "echo core");
    cover(&lab, "node2", "/proc/sys/kernel/core_pattern", "echo '|/bin/collect %p'");
    let job = start(&lab, "", "crash");
    lab.migrate("away", "node2");
    assert_eq!(lab.sh("node2", "cat /proc/$(pgrep -x python3)/coredump_filter").ok(), "00000000\n");
    go_on(&lab, "0");
    expect_at(&lab, "1", "node1");
    expect_refusal(&lab, "node2", "kernel.core_pattern differs");
    cover(&lab, "node1", "/proc/sys/kernel/core_pattern", "echo /var/crash/%e");
    expect_refusal(&lab, "node3", "only home can write them");
    lab.sh("node1", "prlimit --core=0 --pid $(pgrep -x python3)").ok();
    go_on(&lab, "1");
    assert_eq!(job.end().status, 128 + libc::SIGABRT);
}

#[test]
fn start_times_stay_as_they_are() {
    require_labs!();
    let lab = lab();
    let job = start(&lab, AS_4321, "start_times");
    tour(&lab, &["node2", "node3", "home"]);
    job.end().ok();
}

#[test]
fn children_of_different_jobs_and_of_home_have_different_pids() {
    require_labs!();
    let lab = lab();
    if linux::kernel::version() >= (6, 14) {
        lab.sh("node1", "echo 32768 >/proc/sys/kernel/pid_max").ok();
    }
    let start = |node| {
        let job = lab.start_job(
            node,
            &format!("cd /srv/jobs; mosrun -J {node} /usr/bin/python3 ../machine.py new_pids >{node}"),
        );
        await_step(&lab, "0");
        lab.migrate(node, node);
        job
    };
    let jobs = ["node2", "node3"].map(start);
    go_on(&lab, "0");
    let pids_of = |node| {
        let text = fs::read_to_string(lab.srv("node1", &format!("jobs/{node}")))
            .ok()
            .filter(|text| text.ends_with('\n'))?;
        Some(text.split_whitespace().map(|pid| pid.parse().expect("a PID")).collect::<Vec<i32>>())
    };
    let [first, second] = ["node2", "node3"].map(|node| wait_for("the children", || pids_of(node)));
    assert!(BTreeSet::from_iter(&first).is_disjoint(&BTreeSet::from_iter(&second)), "{first:?} {second:?}");
    // Home's counter leaves the block in which a guest counts.
    let last = first[first.len() - 1];
    lab.sh("node1", &format!("echo {} >/proc/sys/kernel/ns_last_pid", last - 500)).ok();
    let counter =
        || lab.sh("node1", "cat /proc/sys/kernel/ns_last_pid").ok().trim().parse::<i32>().expect("a PID");
    let mut looks = 0..50;
    wait_until("the jump", || looks.next().is_none() || !(last - 500..=last).contains(&counter()));
    assert!(!looks.is_empty(), "home has counted on towards the block");
    go_on(&lab, "1");
    jobs.into_iter().for_each(|job| _ = job.end().ok());
}

#[test]
fn a_guest_has_the_release_and_the_cpu_numbers_of_home() {
    require_labs!();
    let lab = lab();
    cover(&lab, "node1", "/proc/sys/kernel/osrelease", "echo 6.99.0-home");
    cover(&lab, "node1", "/sys/devices/system/cpu/possible", "echo 0");
    cover(&lab, "node3", "/proc/cpuinfo", "sed '/^flags/s/$/ avx9000/' /proc/cpuinfo");
    let job = start(&lab, "", "kernel");
    expect_refusal(&lab, "node3", "its CPU has avx9000");
    tour(&lab, &["node2"]);
    pass_at(&lab, "1", "node2");
    assert_eq!(job.end().ok(), "6.99.0-home 6.99.0-home\n{0} 0\n");
}

#[test]
fn a_host_that_follows_other_links_than_home_gets_no_job() {
    require_labs!();
    let lab = lab();
    let setting = "/proc/sys/fs/protected_symlinks";
    cover(&lab, "node2", setting, &format!("tr 01 10 <{setting}"));
    let _job = lab.start_job("away", "exec mosrun -J away sleep 600");
    expect_refusal(&lab, "node2", "fs.protected_symlinks is");
    lab.migrate("away", "node3");
}

#[test]
fn a_sandbox_of_roots_stays() {
    require_labs!();
    if !linux::landlock::is_here() || !linux::bpf::prepare() {
        return skip("needs a kernel with Landlock, BPF and BTF");
    }
    let lab = lab();
    let job = start(&lab, "", "landlock");
    expect_refusal(&lab, "node2", "Landlock sandbox");
    go_on(&lab, "0");
    assert_eq!(job.end().ok(), "True\n");
}

#[test]
fn a_socket_that_was_made_away_is_under_the_rules_of_the_jobs_group() {
    require_labs!();
    let lab = lab();
    let name = format!("{}-job", lab.name());
    let group = format!("$(findmnt -nfo TARGET -t cgroup2 | grep . || echo /nowhere)/{name}");
    let rule =
        format!("tcp dport 9 socket cgroupv2 level 1 \"{name}\" reject with icmp type net-unreachable");
    let table = format!("table ip t {{ chain c {{ type filter hook output priority 0; {rule}; }}; }}");
    // nft looks for the group right below `/sys/fs/cgroup`.
    let nft = "unshare -m sh -c 'mount -t cgroup2 none /sys/fs/cgroup; nft -f -'";
    let job = (lab.sh("node1", &format!("mkdir {group} && echo '{table}' | {nft}")).status == 0).then(|| {
        let job = start(&lab, &format!("echo $$ >{group}/cgroup.procs; exec"), "connect");
        tour(&lab, &["node2", "home"]);
        job.end()
    });
    lab.until("node1", &format!("rmdir {group} || ! [ -d {group} ]"));
    let Some(job) = job else { return skip("needs nft, and control groups of version 2") };
    assert_eq!(job.ok(), "Network is unreachable\n");
}

#[test]
fn a_socket_that_comes_home_is_under_the_rules_of_the_users_group() {
    require_labs!();
    let lab = lab();
    let rule = "tcp dport 9 meta skgid 4321 reject with icmp type net-unreachable";
    let table = format!("table ip t {{ chain c {{ type filter hook output priority 0; {rule}; }}; }}");
    if lab.sh("node1", &format!("echo '{table}' | nft -f -")).status != 0 {
        return skip("needs nft");
    }
    let job = start(&lab, AS_4321, "connect");
    tour(&lab, &["node2", "home"]);
    assert_eq!(job.end().ok(), "Network is unreachable\n");
}

#[test]
fn a_job_whose_user_has_a_key_to_files_stays() {
    require_labs!();
    let lab = lab();
    // All labs have the same keys, so no other test has this user.
    let job = start(&lab, "setpriv --reuid 43210 --regid 43210 --clear-groups", "key");
    expect_refusal(&lab, "node2", "a key to files");
    go_on(&lab, "0");
    job.end().ok();
}

#[test]
fn the_folder_of_a_process_has_the_mounts_of_home() {
    require_labs!();
    let lab = lab();
    let job = start(&lab, AS_4321, "mounts");
    tour(&lab, &["node2"]);
    pass_at(&lab, "1", "node2");
    job.end().ok();
}

#[test]
fn a_reset_within_a_large_send_is_told_by_the_next_call() {
    require_labs!();
    let lab = lab();
    let _server = lab.start("node1", "cd /srv/jobs; /usr/bin/python3 ../machine.py resetter");
    await_step(&lab, "listens");
    go_on(&lab, "listens");
    let job = start(&lab, "", "reset");
    tour(&lab, &["node2"]);
    pass_at(&lab, "1", "node2");
    assert_eq!(job.end().ok(), "Connection reset by peer\nTrue\n");
}

#[test]
fn a_job_that_goes_from_host_to_host_keeps_few_numbers() {
    require_labs!();
    let lab = lab();
    let _job = lab.start_job("away", "exec mosrun -J away sleep 600");
    lab.migrate_along("away", ["node2", "node3"].repeat(2));
    let blocks =
        "grep -c OFDLCK $(find /proc/[0-9]*/fd -lname '*/reserved-pids' | sed s/fd/fdinfo/) | grep -c :1$";
    wait_until("a single block", || lab.sh("node1", blocks).stdout == "1\n");
}
