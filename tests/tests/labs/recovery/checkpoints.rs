//! Checkpoints of jobs, and what a job finds when it starts again. `fault_matrix` has the faults.

use serde_json::Value;
use systest::lab::{Lab, Running, wait_for, wait_until};
use systest::memory::Limit;
use systest::{skip, worker};

/// A lab whose user has a folder `/srv/w`.
fn lab(nodes: u32) -> Lab {
    let lab = Lab::up(nodes);
    lab.sh("node1", &format!("mosctl policy set balance=off; install -d -o {} /srv/w", lab.user())).ok();
    lab
}

/// Starts a script of the user in that folder.
fn start(lab: &Lab, script: &str) -> Running {
    lab.put("script", format!("cd /srv/w\n{script}"));
    lab.start_as(&lab.user(), "node1", "exec bash /srv/script")
}

/// [`start`], and then a move of the script's job to node 2.
fn start_away(lab: &Lab, job: &str, script: &str) -> Running {
    let running = start(lab, script);
    lab.await_job("node1", job);
    lab.migrate(job, "node2");
    running
}

fn as_user(lab: &Lab, script: &str) -> systest::lab::Ran {
    lab.sh_as(&lab.user(), "node1", &format!("cd /srv/w; {script}"))
}

fn listed(lab: &Lab) -> Vec<Value> {
    lab.await_file("w/c");
    serde_json::from_str(&as_user(lab, "mosctl checkpoints list c --json").ok()).expect("JSON")
}

#[test]
fn a_job_at_home_gets_small_checkpoints_and_goes_on_from_one() {
    require_labs!();
    let lab = lab(1);
    worker::install(&lab);
    let work = worker::command(16, 60, 0.02);
    let job = start(&lab, &format!("mosrun -J w -A 200ms -N 3 -C c {work} >out 2>err"));
    wait_for("old checkpoints to go, and a new one to add only changes", || {
        let all = listed(&lab);
        let [oldest, _, newest] = &all[..] else { return None };
        let is_small = newest["own_bytes"].as_u64()? < newest["bytes"].as_u64()? / 4;
        (oldest["number"] != 1 && is_small).then_some(())
    });
    assert!(as_user(&lab, "mosctl checkpoint job:w --to d").ok().contains("/srv/w/d/w-node1-"));
    as_user(&lab, "mosctl checkpoint job:w --to /etc/d").fails(1, "Permission denied");
    let wanted = worker::end(&lab, 16, 60);
    job.end().ok();
    assert_eq!(as_user(&lab, "cat out err; find c d ! -user $(id -u) -o -perm /077").ok(), wanted);
    assert!(as_user(&lab, "mosrun -I c").ok().contains("python3"));
    // An older checkpoint, and the newest one of a folder.
    for image in [listed(&lab)[0]["path"].as_str().expect("a path"), "d"] {
        assert_eq!(as_user(&lab, &format!("echo more >> out; mosrun -R {image} && cat out")).ok(), wanted);
    }
    let ran = as_user(&lab, "truncate -s -1 d/*/*.part; mosctl checkpoints verify d; mosrun -R d");
    assert!(ran.status == 1 && ran.stderr.matches("000001.part is damaged").count() == 2, "{}", ran.stderr);
    assert_eq!(as_user(&lab, "mosctl checkpoints rm c >/dev/null; ls -A c").ok(), "");
}

/// Rewrites all of its memory before the first of its checkpoints, and a little before the last. Checks it at each turn.
const REWRITES: &str = include_str!("../../../programs/recovery/checkpoints/rewrites.py");

#[test]
fn memory_that_is_rewritten_all_the_time_is_right_in_each_checkpoint() {
    require_labs!();
    let lab = lab(2);
    lab.put("rewrites", REWRITES);
    for node in ["node1", "node2"] {
        let job = start(&lab, "mosrun -J r -A 1h -N 7 -C c python3 /srv/rewrites &>/dev/null </dev/null");
        lab.await_file("w/ready0");
        if node != "node1" {
            lab.migrate("r", node);
        }
        for turn in 0..7 {
            lab.await_file(&format!("w/ready{turn}"));
            as_user(&lab, &format!("mosctl checkpoint job:r && touch go{turn}")).ok();
        }
        job.end().ok();
        let all = listed(&lab);
        assert!(all[1..].iter().any(|one| one["own_bytes"] == one["bytes"]), "a new chain begins: {all:?}");
        for one in &all {
            as_user(&lab, &format!("mosrun -R {} --changed-files", one["path"])).ok();
        }
        as_user(&lab, "rm -r ./*").ok();
    }
}

/// Counts in a pipeline with a child for each line, until there is a file `end`.
const PIPELINE: &str = "n=0; until [ -e end ]; do n=$(expr $n + 1); echo $n; sleep 0.02; done | cat";

#[test]
fn a_job_that_has_gone_on_from_a_checkpoint_gets_further_ones() {
    require_labs!();
    let lab = lab(2);
    lab.put("pipeline", PIPELINE);
    let script = r#"cd /srv/w; n=0; what='bash /srv/pipeline'
        for to in a b c; do
            mosrun -J $to -A 200ms -N 99 -C $to $what >>out 2>>err </dev/null &
            until [ -e $to/*/000004.json ] || grep 'no checkpoints' -A1 err; do kill -0 $! || { cat err >&2; exit 1; }; sleep 0.05; done
            if [ $to != a ]; then
                migrate job:$to node2 >/dev/null || exit 1; last=$(ls $to/*/*.json | wc -l)
                until [ $(ls $to/*/*.json | wc -l) -gt $((last + 1)) ] || grep 'no checkpoints' -A1 err; do sleep 0.05; done
            fi
            mosctl kill -s KILL job:$to >/dev/null; wait; while pgrep -f '[/]srv/pipeline$' >/dev/null; do sleep 0.05; done
            what="-R $to"
        done
        # The journal that a restore holds is no file of the job's.
        grep -l 'a-node1-[0-9-]*/[0-9a-f-]*[.]journal' b/*/*.journal
        mosrun -I c | grep -c migckpt; touch end; mosrun -R c && seq $(wc -l <out) | cmp - out"#;
    lab.put("generations", script);
    assert_eq!(lab.sh_as(&lab.user(), "node1", "timeout 300 bash /srv/generations").ok(), "0\n");
    assert_eq!(lab.sh("node1", "rm -r /srv/w/*; timeout 300 bash /srv/generations").ok(), "0\n");
}

#[test]
fn a_restored_guest_gets_checkpoints_after_the_end_of_its_restorer() {
    let lab = still_lab!(2);
    lab.put("threads.py", include_str!("../../../programs/recovery/homes/threads.py"));
    let script = "cd /srv; mosrun --detach -J count -o log python3 threads.py; until [ -s log ]; do sleep 0.02; done
        mosctl checkpoint job:count --to first; mosctl kill job:count; mosctl wait job:count; pkill python3
        while pgrep python3; do sleep 0.02; done
        mosrun --detach -o /dev/null -e said -A 200ms -N 99 -C later -R first; until grep again said; do sleep 0.02; done";
    lab.sh("node1", script).ok();
    lab.migrate("count", "node2");
    let count = || lab.sh("node1", "ls /srv/later/*/*.json | wc -l").ok();
    lab.sh("node1", "pkill -KILL -x migckpt; while pgrep -x migckpt; do sleep 0.02; done").ok();
    lab.until("node1", &format!("[ $(ls /srv/later/*/*.json | wc -l) -gt $(({} + 1)) ]", count().trim()));
    lab.kill_host_shepherds("node2");
    lab.await_restart();
    lab.until("node1", "cd /srv; touch end; ! pgrep python3");
    lab.sh("node1", "cd /srv; grep '^[0-9]' log | awk '$1 != NR { exit 1 }'").ok();
}

#[test]
fn a_shepherd_does_not_take_a_restored_process_for_its_own() {
    require_labs!();
    let lab = lab(1);
    // The shepherd stands still between two checkpoints, until its job's PID is in use again. The copy changes the job's folder,
    // perhaps before the journal has heard of the job's end.
    let script = r#"cd /srv/w; shepherd='[s]hepherd home'
        mosrun -J a -A 300ms -C a sleep 1000 >out 2>&1 </dev/null & job=$!
        until [ -e a/*/000001.json ]; do sleep 0.05; done
        until pkill -STOP -f "$shepherd"; sleep 0.1; grep -q '^TracerPid:.0' /proc/$job/status; do pkill -CONT -f "$shepherd"; sleep 0.13; done
        kill -9 $job; wait; cp -a a b; migckpt restore --changed-files b/* >said 2>&1 </dev/null &
        until grep -qsx sleep /proc/$job/comm; do kill -0 $! || { cat said >&2; exit 1; }; sleep 0.05; done
        pkill -CONT -f "$shepherd"; while pgrep -f "$shepherd" >/dev/null; do sleep 0.05; done; kill $job"#;
    lab.put("script", script);
    lab.sh("node1", "timeout 120 bash /srv/script").ok();
}

#[test]
fn a_job_whose_first_process_is_killed_at_a_checkpoint_starts_again_with_it() {
    require_labs!();
    let lab = lab(2);
    let parent = r#"perl -e 'system "until test -e go; do sleep 0.1; done"; print "whole"'"#;
    let job = start_away(&lab, "j", &format!("mosrun -J j -A 100ms -C c {parent}"));
    wait_for("a checkpoint away", || (listed(&lab).last()?["node"] == "node2").then_some(()));
    // The host has the order for a checkpoint at the death, and home reads of both at once.
    let (host, home) = ("-f '[s]hepherd host'", "-f '[s]hepherd home'");
    lab.sh("node2", &format!("pkill -STOP {host}; sleep 0.3")).ok();
    lab.sh("node1", &format!("pkill -STOP {home}")).ok();
    lab.sh("node2", &format!("pkill -9 -x perl; sleep 0.1; pkill -CONT {host}; sleep 0.3")).ok();
    lab.sh("node1", &format!("pkill -CONT {home}")).ok();
    lab.await_restart();
    as_user(&lab, "touch go").ok();
    assert_eq!(job.end().ok(), "whole");
}

#[test]
fn a_job_whose_child_is_killed_for_lack_of_memory_starts_again_and_its_neighbour_stays() {
    require_labs!();
    let lab = lab(2);
    let Some(limit) = Limit::of(lab.init("node2"), 200 << 20) else {
        return skip("there is no control group for memory");
    };
    let script = r#"export waits='select undef, undef, undef, 0.05 until -e "go"'
        mosrun -J calm -A 300ms -C d perl -e "$waits" &
        mosrun -J hit -A 300ms -C c sh -c 'choom -n 1000 -- perl -e "$waits"; echo "status $?" | tee log' | cat; wait"#;
    let jobs = start(&lab, script);
    for name in ["calm", "hit"] {
        lab.await_job("node1", name);
        lab.migrate(name, "node2");
    }
    let is_hit_first = "grep -qx 1000 $(pgrep -x perl | sed 's,.*,/proc/&/oom_score_adj,')";
    lab.until("node2", is_hit_first);
    wait_for("a checkpoint away", || (listed(&lab).last()?["node"] == "node2").then_some(()));
    limit.exhaust();
    lab.await_restart();
    as_user(&lab, "mosctl checkpoint job:calm").ok();
    assert_eq!(lab.place("calm"), "node2");
    // Processes that end soon after a kill are taken for its victims.
    lab.migrate("calm", "node1");
    as_user(&lab, "touch go").ok();
    let ran = jobs.end();
    assert!(ran.stderr.matches("lack of memory").count() == 1 && !ran.stderr.contains("Killed"), "{ran:?}");
    assert_eq!(ran.ok() + &as_user(&lab, "cat log").ok(), "status 0\nstatus 0\n");
}

#[test]
fn a_script_that_has_moved_its_streams_goes_on_with_those_of_the_restore() {
    require_labs!();
    let lab = lab(2);
    // The shell keeps its input and output at 10 and 11, and its child has the standard error at 1.
    let script = "{ bash -c 'until [ -e end ]; do sleep 0.05; done; echo child' >&2; } >file </dev/null; cat";
    lab.put("moved", script);
    let job = start(&lab, "sleep 1000 | mosrun -J s -A 1h -C c sh /srv/moved | cat");
    lab.await_job("node1", "s");
    lab.until("node1", "pgrep -f '[e]cho child'");
    as_user(&lab, "mosctl checkpoint job:s --to home").ok();
    lab.migrate("s", "node2");
    as_user(&lab, "mosctl checkpoint job:s --to away && mosctl kill -s KILL job:s && pkill -f '^sleep 1000'")
        .ok();
    job.end();
    assert!(!lab.sh("node1", "mosctl history").ok().contains("restarted"), "its user has killed it");
    for place in ["home", "away"] {
        let ran = as_user(&lab, &format!("touch end; echo input | mosrun -R {place}"));
        assert!(ran.stderr.lines().any(|line| line == "child"), "{ran:?}");
        assert_eq!(ran.ok(), "input\n");
    }
}

/// Has two files without a name when there is a file `go`, and changes and prints them when there is a file `end`.
const NAMELESS: &str = include_str!("../../../programs/recovery/checkpoints/nameless.py");

#[test]
fn files_without_a_name_that_a_job_has_made_away_are_in_its_checkpoint() {
    require_labs!();
    let lab = lab(2);
    lab.put("nameless.py", NAMELESS);
    let job = start_away(&lab, "n", "mosrun -J n -A 1h -C c python3 /srv/nameless.py </dev/null");
    as_user(&lab, "touch go").ok();
    lab.await_file("w/made");
    as_user(&lab, "mosctl checkpoint job:n && touch end").ok();
    lab.await_file("w/changed");
    as_user(&lab, "mosctl kill -s KILL job:n").ok();
    assert_eq!(job.end().status, 137);
    let ran = as_user(&lab, "touch exit; mosrun -R c");
    assert!(!ran.stderr.contains("is not as it was"), "{ran:?}");
    assert_eq!(ran.ok(), "old new\nold new\n");
}

/// Does what the runtime of Go does with each file that it opens.
const POLLS_A_FILE: &str = r#"
import os, select, time
while not os.path.exists("go"): time.sleep(0.01)
poller, file = select.epoll(), open("/etc/passwd")
try: poller.register(file, select.EPOLLIN | select.EPOLLET)
except PermissionError: pass
open("made", "w").close()
while not os.path.exists("exit"): time.sleep(0.01)
print(file.read(4))
"#;

#[test]
fn a_job_that_has_put_a_file_into_an_epoll_away_goes_on_by_hand() {
    require_labs!();
    let lab = lab(2);
    lab.put("polls.py", POLLS_A_FILE);
    let job = start_away(&lab, "p", "mosrun -J p -A 1h -C c python3 /srv/polls.py </dev/null");
    as_user(&lab, "touch go").ok();
    lab.await_file("w/made");
    as_user(&lab, "mosctl checkpoint job:p && mosctl kill -s KILL job:p").ok();
    assert_eq!(job.end().status, 137);
    assert_eq!(as_user(&lab, "touch exit; mosrun -R c").ok(), "root\n");
}

#[test]
fn a_job_in_namespaces_of_its_own_is_told_that_it_gets_no_checkpoints() {
    require_labs!();
    let lab = lab(1);
    let job =
        "mosrun -A 100ms -C /srv/w/c unshare -n sh -c 'until grep -q next: /srv/err; do sleep 0.1; done'";
    let said = lab.sh("node1", &format!("{job} 2>/srv/err; cat /srv/err; find /srv/w/c -type f")).ok();
    assert!(said.contains("is in another net namespace") && !said.contains(".json"), "{said}");
}

/// Counts in a database of the given journal mode and size, and ends in the middle of a large transaction unless there is a file
/// `again`. It waits after its first transactions until there is a file `go`.
const COUNTS: &str = include_str!("../../../programs/recovery/checkpoints/counts.py");

/// Takes a checkpoint of that program on a node, lets it fail later, and goes on by hand. Returns the result of that.
fn count_again(lab: &Lab, arguments: &str, node: &str) -> systest::lab::Ran {
    lab.put("counts.py", COUNTS);
    lab.sh("node1", "rm -rf /srv/w/* /srv/ready; chmod 777 /srv").ok();
    let job = start(
        lab,
        &format!("mosrun -J db -A 1h -C c /usr/bin/python3 ../counts.py {arguments} >out 2>err </dev/null"),
    );
    lab.await_file("ready");
    lab.migrate("db", node);
    as_user(lab, "mosctl checkpoint job:db && touch go").ok();
    assert_eq!(job.end().status, 9);
    as_user(lab, "touch again; mosrun -R c && cat out err")
}

#[test]
fn a_job_that_goes_on_by_hand_has_the_database_of_its_checkpoint() {
    require_labs!();
    let lab = lab(2);
    for (mode, node) in [("delete", "node1"), ("wal", "node1"), ("delete", "node2")] {
        let ran = count_again(&lab, &format!("{mode} 10"), node);
        // Away, the journal takes the changes back. At home, the copy does.
        let is_copied = node == "node1";
        assert_eq!(ran.stderr.contains("/srv/w/db"), is_copied, "{mode} on {node}: {}", ran.stderr);
        assert_eq!(ran.ok(), "20 210 ok\n", "{mode} on {node}");
        assert!(!is_copied || !as_user(&lab, "find c -name '*.replaced-*'").ok().is_empty());
        assert_eq!(as_user(&lab, "find c -perm /077; mosctl checkpoints rm c >/dev/null; ls -A c").ok(), "");
    }
}

#[test]
fn a_large_database_is_set_back_by_a_reflink_or_named() {
    require_labs!();
    let lab = lab(1);
    let make = "truncate -s 300M /srv/disk && mkfs.xfs -q /srv/disk && mount -o loop /srv/disk /srv/w";
    let made = lab.sh("node1", &format!("{make} && chown {} /srv/w", lab.user()));
    if made.status != 0 {
        return skip(&format!("no XFS: {}", made.stderr.trim()));
    }
    assert_eq!(count_again(&lab, "delete 20000000", "node1").ok(), "20 210 ok\n");
    lab.sh("node1", &format!("mount -t tmpfs none /srv/w && chown {} /srv/w", lab.user())).ok();
    count_again(&lab, "delete 20000000", "node1").fails(4, "the file /srv/w/db, which it writes");
}

/// Changes files in every way, and lists them before and after. It waits before the changes until there is a file `go`, and
/// after them until there is a file `end`.
const CHANGES: &str = include_str!("../../../programs/recovery/checkpoints/changes.py");

#[test]
fn files_locks_and_signals_are_those_of_the_checkpoint_when_the_host_dies() {
    require_labs!();
    require_linux!(6, 7, "reads of a mapped file away");
    change_files_until(|lab| drop(lab.verb("kill", &["node3"]).ok()));
}

#[test]
fn files_locks_and_signals_are_those_of_the_checkpoint_when_the_home_shepherd_dies() {
    require_labs!();
    require_linux!(6, 7, "reads of a mapped file away");
    change_files_until(|lab| drop(lab.sh("node1", "pkill -9 -f '[s]hepherd home'").ok()));
}

/// Runs a program that it has just made, and a child in a removed folder. Behind the checkpoint it removes the program,
/// makes files by links, as git does, and takes its lock once more.
const BUILD: &str = include_str!("../../../programs/recovery/checkpoints/build.sh");

#[test]
fn a_build_starts_again_whatever_it_has_removed_linked_and_locked_since() {
    require_labs!();
    let lab = lab(2);
    lab.put("build", BUILD);
    let job = start(&lab, "mosrun -J b -A 1h -C c bash ../build >out");
    lab.await_file("w/at-away");
    lab.migrate("b", "node2");
    as_user(&lab, "touch away").ok();
    lab.await_file("w/at-go");
    assert!(as_user(&lab, "mosctl checkpoint job:b && touch go").ok().contains("on node2"));
    lab.await_file("w/at-end");
    lab.verb("kill", &["node2"]).ok();
    as_user(&lab, "touch end").ok();
    let ran = job.end();
    assert!(ran.status == 0 && ran.stderr.contains("goes on") && !ran.stderr.contains("note:"), "{ran:?}");
    assert_eq!(as_user(&lab, "cat out").ok(), "library\nprogram\n");
}

#[test]
fn a_job_that_has_left_home_in_a_removed_folder_starts_again() {
    require_labs!();
    let lab = lab(2);
    let script =
        "mkdir gone; cd gone; rmdir ../gone; : >../left; until [ -e /srv/w/end ]; do sleep 0.05; done; ls -a";
    let job = start(&lab, &format!("mosrun -J g -A 1h -C c bash -c '{script}' >out"));
    lab.await_file("w/left");
    lab.migrate("g", "node2");
    wait_until("the checkpoint of the move", || !listed(&lab).is_empty());
    lab.verb("kill", &["node2"]).ok();
    as_user(&lab, "touch end").ok();
    let ran = job.end();
    assert!(ran.status == 0 && ran.stderr.contains("goes on"), "{}", ran.stderr);
    assert_eq!(as_user(&lab, "cat out").ok(), "");
}

fn change_files_until(fault: fn(&Lab)) {
    let lab = lab(3);
    lab.put("changes.py", CHANGES);
    let job = start(
        &lab,
        "echo old > common; { echo first; mosrun -J c -A 1h -C c python3 ../changes.py; echo $?; } >out",
    );
    let pid = lab.await_job("node1", "c");
    lab.await_file("w/at-go");
    lab.migrate("c", "node2");
    assert!(as_user(&lab, "mosctl checkpoint job:c").ok().contains("on node2"));
    as_user(&lab, &format!("kill -USR1 {pid}; touch go")).ok();
    lab.await_file("w/at-end");
    // The checkpoint stays good on another host.
    lab.migrate("c", "node3");
    as_user(&lab, "rm go; echo other >> common").ok();
    fault(&lab);
    lab.await_restart();
    let is_locked = "flock -n guard true || echo flock; python3 -c 'import os; os.lockf(os.open(\"own\", 2), os.F_TEST, 0)'";
    let ran = as_user(&lab, is_locked);
    assert_eq!((ran.stdout.as_str(), ran.status), ("flock\n", 1));
    as_user(&lab, "touch go end").ok();
    let ran = job.end();
    assert_eq!(
        as_user(&lab, "cat out common").ok(),
        "first\n7 20000 1 2\n1\n0\nold\njob\nother\njob\n",
        "{}",
        ran.stderr
    );
    let notes: Vec<&str> = ran.stderr.lines().filter(|line| line.contains("note:")).collect();
    assert!(matches!(notes[..], [only] if only.contains("/srv/w/common")), "{}", ran.stderr);
    let left = || lab.sh("node1", "pgrep -x mosstandby; pgrep -f '[s]hepherd watcher'").stdout;
    wait_until("standby and watcher to be gone", || left().is_empty());
}

/// Moves a file away and makes another one when there is a file `go`, and then waits for a file `end`. A word waits in
/// a pipe all that time.
const MOVER: &str = "exec 5<<<kept; until [ -e go ]; do sleep 0.05; done; mv a b && mkdir new || exit 1; \
                     until [ -e end ]; do sleep 0.05; done; cat <&5";

#[test]
fn a_job_that_was_killed_away_goes_on_by_hand_with_its_files_but_one_that_runs_keeps_them() {
    require_labs!();
    let lab = lab(2);
    let job = start(&lab, &format!("echo old > a; mosrun -J m -A 1h -C c bash -c '{MOVER}' </dev/null"));
    let pid = lab.await_job("node1", "m");
    lab.until("node1", &format!("test -p /proc/{pid}/fd/5"));
    lab.migrate("m", "node2");
    as_user(&lab, "mosctl checkpoint job:m && mosctl checkpoint job:m --to elsewhere && touch go").ok();
    lab.await_file("w/new");
    as_user(&lab, "mosrun -R c").fails(4, "the job still runs");
    as_user(&lab, &format!("test -e b && kill -9 {pid}")).ok();
    assert_eq!(job.end().status, 137);
    assert_eq!(as_user(&lab, "touch end; mosrun -R c && cat b").ok(), "kept\nold\n");
}

#[test]
fn a_log_that_was_opened_after_the_checkpoint_is_not_written_twice_when_home_dies() {
    require_labs!();
    let lab = lab(1);
    let job = "touch up; until [ -e go ]; do sleep 0.05; done; exec 3>>log; echo line >&3; \
               until [ -e end ]; do sleep 0.05; done";
    let _job =
        start(&lab, &format!("echo old >log; mosrun -J m -A 1h -C c bash -c '{job}' </dev/null &>/dev/null"));
    lab.await_file("w/up");
    as_user(&lab, "until mosctl checkpoint job:m; do sleep 0.1; done; touch go").ok();
    lab.await_text("w/log", "line");
    lab.until("node1", "grep -rq --include='*.journal' w/log /srv/w/c");
    // The line is older than the last seconds, in which a restore distrusts every change.
    std::thread::sleep(std::time::Duration::from_secs(4));
    lab.verb("kill", &["node1"]).ok();
    lab.verb("restart", &["node1"]).ok();
    as_user(&lab, "timeout 180 mosrun -R c").fails(4, "w/log: the job has changed it");
}

#[test]
fn no_user_gets_memory_that_is_kept_from_him_and_never_means_never() {
    require_labs!();
    let lab = lab(2);
    // prctl(PR_SET_DUMPABLE, 0), as ssh-agent does.
    let secret = "perl -e 'syscall 157, 4, 0; open F, q(>secret); sleep 1000'";
    let job = start(
        &lab,
        &format!(
            "mosrun -J s {secret} & mosrun -J n -A 200ms -C c --restart never sleep 1000; echo $?; kill $!"
        ),
    );
    lab.await_file("w/secret");
    let pid = lab.await_job("node1", "s");
    let refused = as_user(&lab, &format!("mosctl checkpoint {pid} --to d; find d -type f"));
    assert!(refused.stdout.is_empty() && refused.stderr.contains("may not read its memory"), "{refused:?}");
    lab.sh("node1", &format!("mosctl checkpoint {pid} --to /srv/d")).ok();
    lab.await_job("node1", "n");
    lab.migrate("n", "node2");
    wait_until("a checkpoint away", || listed(&lab).iter().any(|one| one["node"] == "node2"));
    lab.verb("kill", &["node2"]).ok();
    let ran = job.end();
    assert!(ran.stdout == "121\n" && ran.stderr.contains("mosrun -R /srv/w/c/n-node1-"), "{ran:?}");
}

#[test]
fn a_checkpoint_under_way_does_not_block_a_move() {
    require_labs!();
    let lab = lab(2);
    // Many processes make the freeze of a checkpoint long.
    let _job =
        start(&lab, "mosrun -J j -A 200ms -C c sh -c 'for n in $(seq 40); do sleep 1000 & done; wait'");
    lab.await_job("node1", "j");
    wait_until("a checkpoint of all", || listed(&lab).iter().any(|one| one["processes"] == 41));
    let said = lab.sh("node1", "for n in $(seq 40); do migrate --explain job:j node2; done 2>&1").ok();
    assert!(!said.contains("traced"), "{said}");
    lab.migrate("j", "node2");
}
