//! Shared folders, which guests use on their host's own mounts (`programs/files/shared_folders`).
//!
//! `SHARED_MOVES=N` sets the number of moves of the programs that never rest.

use crate::steps::{as_user, await_step, expect_at, go_on};
use serde_json::Value;
use systest::lab::{Lab, Running};
use systest::setting;

const SCENES: &str = include_str!("../../../programs/files/shared_folders/scenes.py");
const RIVALS: &str = include_str!("../../../programs/files/shared_folders/rivals.py");
const BUILDS: &str = include_str!("../../../programs/files/shared_folders/builds.sh");

/// Each kind of move: out, from host to host, home, and to a host that the job has seen before.
const TOUR: [&str; 5] = ["node2", "node3", "node2", "node1", "node3"];

fn can_share(lab: &Lab) -> bool {
    let can = lab.sh("node1", "mosctl doctor").stdout.contains("/data: guests use it directly");
    if !can {
        systest::skip("the labs' folder lies on a file system that cannot be shared");
    }
    can
}

/// A lab with the shared folder `/data`. `None`: it lies on a file system that no guest uses directly.
fn lab() -> Option<Lab> {
    systest::can_run_labs().then_some(())?;
    let lab = Lab::still(3, &["--shared", "/data"]);
    can_share(&lab).then_some(())?;
    for (name, text) in [("scenes.py", SCENES), ("rivals.py", RIVALS), ("builds.sh", BUILDS)] {
        lab.put(name, text);
    }
    // Root's processes would find this folder closed on NFS.
    lab.sh("node1", &format!("install -d -m 700 -o {} /data/own", lab.user())).ok();
    Some(lab)
}

fn start(lab: &Lab, command: &str) -> Running {
    lab.start_job("away", &format!("cd /data/own && {} mosrun -J away {command}", as_user(lab)))
}

fn start_scene(lab: &Lab, scene: &str) -> Running {
    lab.sh("node1", "rm -rf /srv/jobs/* /data/own/*").ok();
    start(lab, &format!("python3 /srv/scenes.py {scene} /srv/jobs"))
}

/// What a scene prints without a move.
fn unmoved(lab: &Lab, scene: &str) -> String {
    lab.sh_as(&lab.user(), "node1", &format!("cd $(mktemp -d) && python3 /srv/scenes.py {scene}")).ok()
}

fn list(report: &Value, name: &str) -> Vec<String> {
    serde_json::from_value(report[name].clone()).expect("a list of texts")
}

/// Moves the job, which has to use the folder directly wherever it is a guest.
#[track_caller]
fn move_directly(lab: &Lab, to: &str) {
    let report = lab.migrate_report("away", to);
    assert_eq!(list(&report, "direct_folders"), ["/data"][..usize::from(to != "node1")], "{report}");
}

/// Moves the job, which has to reach the folder through home for this reason.
#[track_caller]
fn move_through_home(lab: &Lab, to: &str, reason: &str) {
    let report = lab.migrate_report("away", to);
    assert_eq!(list(&report, "direct_folders"), [""; 0], "{report}");
    assert!(list(&report, "through_home").iter().any(|why| why.contains(reason)), "{report}");
}

fn tour(lab: &Lab, scene: &str, nodes: &[&str]) {
    let (running, mut at) = (start_scene(lab, scene), "node1");
    for (step, to) in nodes.iter().enumerate() {
        expect_at(lab, &step.to_string(), at);
        // A move that is taken back must leave all as it was.
        lab.sh("node1", &format!("migrate --dry-run job:away {to}")).ok();
        move_directly(lab, to);
        go_on(lab, &step.to_string());
        at = to;
    }
    assert_eq!(running.end().ok(), unmoved(lab, scene), "{scene}");
}

#[test]
fn open_files_names_programs_and_mutexes_go_along() {
    let Some(lab) = lab() else { return };
    for scene in ["files", "names", "unmapped", "programs", "mutex"] {
        tour(&lab, scene, &TOUR);
    }
    tour(&lab, "fifo", &["node2", "node1"]);
    tour(&lab, "server", &["node2"]);
}

#[test]
fn a_job_uses_the_folder_directly_from_its_next_home() {
    let Some(lab) = lab() else { return };
    if !lab.sh("node1", "findmnt -n -t overlay,btrfs").stdout.is_empty() {
        return systest::skip("no job gets another home where a file system tells no watcher of changes");
    }
    let script = "cd /data/own; mkdir steps work; cp /srv/scenes.py .; cd work
        mosrun --detach -J away -o ../log sh -c 'until [ -e ../go ]; do sleep 0.02; done; exec python3 ../scenes.py files /data/own/steps'
        mosctl rehome job:away node2 && touch ../go";
    lab.sh_as(&lab.user(), "node1", script).ok();
    for (step, to) in ["node1", "node3", "node2", "node3", "node2"].into_iter().enumerate() {
        lab.until("node2", &format!("test -e /data/own/steps/{step}"));
        let report = systest::lab::report(&lab.sh("node2", &format!("migrate --json job:away {to}")).ok());
        assert_eq!(list(&report, "direct_folders"), ["/data"][..usize::from(to != "node2")], "{report}");
        lab.sh("node2", &format!("touch /data/own/steps/{step}.on")).ok();
    }
    assert_eq!(lab.sh("node2", "mosctl wait job:away; cat /data/own/log").ok(), unmoved(&lab, "files"));
}

#[test]
fn a_container_reads_the_folder_directly_and_stays_inside() {
    let Some(lab) = lab() else { return };
    if lab.sh("node1", "command -v bwrap").status != 0 {
        return systest::skip("needs bubblewrap");
    }
    lab.sh("node1", "chmod 755 /data/own; mkdir /data/own/inner; echo text >/data/own/inner/file").ok();
    for node in ["node1", "node2", "node3"] {
        lab.sh(node, "mount -o remount,bind,ro /data").ok();
    }
    let contained = |mounts: &str, script: &str| {
        let tree = "--unshare-all --ro-bind /usr /usr --symlink usr/lib /lib --symlink usr/lib64 /lib64 --proc /proc --dev /dev";
        let waits = "touch /srv/jobs/0; until [ -e /srv/jobs/end ]; do sleep 0.05; done";
        lab.sh("node1", "rm -f /srv/jobs/*").ok();
        let running = start(
            &lab,
            &format!("bwrap {tree} --bind /srv/jobs /srv/jobs {mounts} sh -c '{waits}; {script}'"),
        );
        await_step(&lab, "0");
        running
    };
    let waits = "touch /srv/jobs/1; until [ -e /srv/jobs/1.on ]; do sleep 0.05; done";
    let script = format!("cd /data/own/inner; exec 3<file; {waits}; cat <&3; ls ../../..; /usr/bin/pwd");
    let running = contained("--ro-bind /data /data", &script);
    move_directly(&lab, "node2");
    lab.put("jobs/end", "");
    await_step(&lab, "1");
    ["node3", "node1"].into_iter().for_each(|to| move_directly(&lab, to));
    go_on(&lab, "1");
    assert_eq!(running.end().ok(), "text\ndata\ndev\nlib\nlib64\nproc\nsrv\nusr\n/data/own/inner\n");

    for (mounts, reason, found) in [
        ("--tmpfs /data", "not at its place", ""),
        ("--ro-bind /data/own /data", "not at its place", "/data/inner/file\n"),
        ("--ro-bind /data /data --tmpfs /data/own", "mounted in it", ""),
    ] {
        let running = contained(mounts, "find /data -type f");
        move_through_home(&lab, "node2", reason);
        lab.put("jobs/end", "");
        assert_eq!(running.end().ok(), found, "{mounts}");
    }
}

#[test]
fn locks_in_a_shared_folder_end_as_at_home() {
    let Some(lab) = lab() else { return };
    tour(&lab, "ends", &TOUR);
}

#[test]
fn a_lock_lasts_as_long_as_a_mapping_keeps_its_file_open() {
    let Some(lab) = lab() else { return };
    lab.put("mapped_lock.py", include_str!("../../../programs/files/mapped_lock.py"));
    let running = start(&lab, "python3 /srv/mapped_lock.py");
    lab.until("node1", "test -e /data/own/ready");
    move_directly(&lab, "node2");
    lab.sh("node1", "touch /data/own/lock").ok();
    lab.until("node1", "test -e /data/own/locked");
    assert_eq!(lab.sh("node1", "flock -w 0.5 /data/own/table true").status, 1);
    lab.sh("node1", "touch /data/own/unmap; flock -w 60 /data/own/table touch /data/own/end").ok();
    running.end().ok();
}

#[test]
fn home_hears_nothing_of_the_work_in_a_shared_folder() {
    let Some(lab) = lab() else { return };
    // The job uses no file of home's after its move.
    let script = "until [ -e go ]; do :; done; n=0; while [ $n -lt 1000 ]; do n=$((n + 1)); echo $n >$n; read x <$n; done
        echo $x >done; until [ -e end ]; do :; done";
    let running = start(&lab, &format!("sh -c '{script}' >/data/own/log"));
    move_directly(&lab, "node2");
    let sent = || {
        lab.sh("node1", "cat /sys/class/net/*/statistics/rx_packets | paste -sd+ | bc")
            .ok()
            .trim()
            .parse::<u64>()
    };
    let (before, begun) = (sent().expect("a number"), std::time::Instant::now());
    lab.sh("node2", "touch /data/own/go").ok();
    assert_eq!(lab.until("node2", "grep 1000 /data/own/done"), "1000\n");
    // The daemons talk meanwhile.
    let packets = sent().expect("a number") - before;
    assert!(packets < 500 + 100 * begun.elapsed().as_secs(), "home has got {packets} packets");
    lab.sh("node2", "touch /data/own/end").ok();
    running.end().ok();
}

#[test]
fn no_move_lets_a_rival_have_a_lock() {
    let Some(lab) = lab() else { return };
    let running = start(&lab, "python3 /srv/rivals.py writer");
    lab.until("node1", "test -s /data/own/by-lockf");
    lab.sh("node1", "cp /srv/rivals.py /data").ok();
    let other =
        |node, role| lab.start_as(&lab.user(), node, &format!("cd /data/own && python3 ../rivals.py {role}"));
    let (rival, reader) = (other("node3", "rival"), other("node1", "reader"));
    TOUR.iter().cycle().take(setting("SHARED_MOVES", 15)).for_each(|to| move_directly(&lab, to));
    lab.sh("node1", "touch /data/own/end").ok();
    assert_eq!(running.end().ok(), "all rows are there\n");
    assert_eq!(
        (rival.end().ok(), reader.end().ok()),
        ("it has had its turns\n".into(), "the columns have agreed\n".into())
    );
}

#[test]
fn a_script_builds_and_runs_programs_while_it_moves() {
    let Some(lab) = lab() else { return };
    let mut running = start(&lab, "sh /srv/builds.sh");
    let mut direct = 0;
    for to in TOUR.iter().cycle().take(setting("SHARED_MOVES", 15)) {
        // A move may meet a process that has just ended.
        let moved = lab.sh("node1", &format!("migrate --json job:away {to}"));
        direct += usize::from(moved.stdout.contains(r#""direct_folders":["/data"]"#));
        assert!(running.runs(), "{}", running.end().stderr);
    }
    lab.sh("node1", "touch /data/own/end").ok();
    assert_eq!(running.end().ok(), "done\n");
    assert!(direct > 0, "{}", lab.log("node1"));
}

#[test]
fn a_folder_that_a_host_lacks_is_reached_through_home() {
    let Some(lab) = lab() else { return };
    lab.sh("node3", "mount -t tmpfs other /data").ok();
    let running = start_scene(&lab, "ends");
    let moves: [&dyn Fn(); 5] = [
        &|| move_directly(&lab, "node2"),
        &|| move_through_home(&lab, "node3", "/data on node3: it is another file system"),
        &|| move_through_home(&lab, "node2", "/data on node3"),
        &|| {
            lab.sh("node3", "umount /data && umount -l /data").ok();
            move_directly(&lab, "node1");
        },
        &|| move_through_home(&lab, "node3", "/data on node3: nothing is mounted there"),
    ];
    for (step, make) in moves.iter().enumerate() {
        await_step(&lab, &step.to_string());
        make();
        go_on(&lab, &step.to_string());
    }
    assert_eq!(running.end().ok(), unmoved(&lab, "ends"));
    assert!(lab.sh("node3", "mosctl doctor").stdout.contains("/data: nothing is mounted there"));

    // Home cannot guard a mapping that it has not seen.
    let running = start_scene(&lab, "mutex");
    await_step(&lab, "0");
    move_directly(&lab, "node2");
    lab.sh("node1", "migrate job:away node3")
        .fails(4, "a file of /data is mapped shared, and on node3 nothing is mounted there");
    lab.sh("node1", "mosctl checkpoint job:away --to /srv/jobs/saved").complains("home` first");
    (0..5).for_each(|step| go_on(&lab, &step.to_string()));
    assert_eq!(running.end().ok(), unmoved(&lab, "mutex"));
}

#[test]
fn a_job_that_could_tell_the_difference_goes_through_home() {
    let Some(lab) = lab() else { return };
    let waits = "until [ -e /srv/jobs/end ]; do sleep 0.05; done";
    let user = as_user(&lab);
    for (script, reason) in [
        (
            format!("{user} mosrun -J away -A 1h -C /srv/jobs/saved sh -c '{waits}'"),
            "the job has checkpoints",
        ),
        (
            format!("exec 3<>file; {user} mosrun -J away sh -c '{waits}'; true"),
            "/data/own/file is open together with another program",
        ),
        (
            format!("mkfifo fifo; exec 3<>fifo {user} mosrun -J away sh -c '{waits}'"),
            "/data/own/fifo is open",
        ),
    ] {
        let running = lab.start_job("away", &format!("cd /data/own; {script}"));
        move_through_home(&lab, "node2", reason);
        lab.put("jobs/end", "");
        running.end().ok();
        lab.sh("node1", "rm /srv/jobs/end").ok();
    }
    // A single checkpoint needs the journal too.
    let running = start(&lab, &format!("sh -c '{waits}'"));
    lab.sh("node1", "mosctl checkpoint job:away --to /srv/jobs/single").ok();
    move_through_home(&lab, "node2", "the job has checkpoints");
    lab.put("jobs/end", "");
    running.end().ok();
    lab.sh("node1", "rm /srv/jobs/end").ok();

    let running = start(&lab, &format!("sh -c 'sh -c \"{waits}\" & echo $! >/srv/jobs/child; wait'"));
    let child = lab.until("node1", "grep . /srv/jobs/child && mosps | grep -qw $(cat /srv/jobs/child)");
    let said = lab.sh("node1", &format!("migrate {} node2", child.trim())).ok();
    assert!(said.contains("through home: /data: other processes of the job run elsewhere"), "{said}");
    lab.put("jobs/end", "");
    running.end().ok();
}

#[test]
fn a_mount_gets_the_device_number_that_is_asked_for() {
    let lab = still_lab!(1);
    let mount = "migd mount none /srv/jobs -t migd.tmpfs -o rw,size=1m";
    lab.sh("node1", mount).fails(1, "add the option device=NUMBER");
    // Other tests mount and unmount meanwhile, and may free a lower number in each attempt.
    let found = lab.until(
        "node1",
        &format!("umount -q /srv/jobs; {mount},device=9137 && stat -c %Hd:%Ld /srv/jobs | grep -x 0:9137"),
    );
    assert_eq!(
        (found.as_str(), lab.sh("node1", "findmnt -no SIZE /srv/jobs").ok().trim()),
        ("0:9137\n", "1M")
    );
}

#[test]
fn the_balancer_lets_work_on_shared_files_leave_a_crowded_home() {
    let lab = lab!(2, "--shared", "/data");
    if !can_share(&lab) {
        return;
    }
    let waits = "until [ -e /data/end ]; do";
    let crowd = lab.start("node1", &format!("for _ in 1 2 3; do {waits} :; done & done; wait"));
    let running =
        lab.start_job("away", &format!("cd /data && mosrun -J away sh -c '{waits} echo line >file; done'"));
    lab.await_place("away", "node2");
    lab.sh("node1", "touch /data/end").ok();
    running.end().ok();
    crowd.end().ok();
    assert_eq!(list(&lab.moves()[0], "direct_folders"), ["/data"]);
}
