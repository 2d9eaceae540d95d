//! Detached jobs, and their changes of home.

use linux::control_groups::{LimitedGroup, Limits};
use systest::lab::{Lab, Ran, Running, wait_until};

/// Counts through a pipe until the file `end` is there, and then tells whether its PID has changed.
const COUNTER: &str = r#"sh -c 'first=$(cut -d" " -f4 /proc/self/stat)
    { n=0; until [ -e end ]; do n=$((n + 1)); echo $n; sleep 0.02; done; } | cat
    [ $first = $(cut -d" " -f4 /proc/self/stat) ] && exit 3'"#;

/// A lab with a shared folder for everybody. `None`: its nodes have a file system that tells no watcher of changes.
pub fn lab(nodes: u32) -> Option<Lab> {
    lab_with(nodes, &[])
}

/// The same with further options of `moslab up`.
pub fn lab_with(nodes: u32, options: &[&str]) -> Option<Lab> {
    systest::can_run_labs().then_some(())?;
    let lab = Lab::still(nodes, &[&["--shared", "/data"], options].concat());
    lab.sh("node1", "chmod 777 /data").ok();
    if !lab.sh("node1", "findmnt -n -t overlay,btrfs").stdout.is_empty() {
        systest::skip("no job gets another home where a file system tells no watcher of changes");
        return None;
    }
    Some(lab)
}

pub fn as_user(lab: &Lab, node: &str, script: &str) -> Ran {
    lab.sh_as(&lab.user(), node, &format!("cd /data; {script}"))
}

/// Starts the counter as the job `count`. Returns its number.
fn start_counter(lab: &Lab) -> String {
    let number = as_user(lab, "node1", &format!("mosrun --detach -J count -o log {COUNTER}")).ok();
    await_counting(lab, "node1");
    number.trim().into()
}

pub fn await_counting(lab: &Lab, node: &str) {
    let lines = lab.sh(node, "wc -l </data/log").ok();
    lab.until(node, &format!("[ $(wc -l </data/log) -gt {} ]", lines.trim()));
}

/// Ends the counter, which must have written each line once, and have left nothing else.
fn end_counter(lab: &Lab, node: &str) {
    await_counting(lab, node);
    // The name would be in doubt beside a dead node.
    let number = "$(mosctl jobs --cluster count 2>/dev/null | sed -n 's/.*, number \\([0-9]*\\) .*/\\1/p')";
    // A daemon that has just started lists the ended originals until its next look.
    wait_until("one job of that name", || {
        as_user(lab, node, &format!("set -- {number}; test $# = 1")).status == 0
    });
    let script = format!("job=job:{number}; touch end; mosctl wait $job");
    let waited = as_user(lab, node, &script);
    assert_eq!(waited.status, 3, "{}{}", waited.stderr, lab.log(node));
    assert_eq!(as_user(lab, node, "seq $(wc -l <log) | cmp - log && ls -A").ok(), "end\nlog\n");
}

#[test]
fn a_detached_job_has_files_for_its_streams_and_a_status_on_each_node() {
    let lab = still_lab!(2);
    let script = "cd /srv; echo an older output >both
        mosctl wait job:$(mosrun --detach -o both -e ./both sh -c 'cat; echo out; echo error >&2; exit 7' 5>&1); echo $?
        mosctl wait job:$(mosrun --detach -J away --on node2 -e errors sh -c 'echo usual; kill $$'); echo $?; cat both mosrun-*.out";
    assert_eq!(lab.sh("node1", script).ok(), "7\n143\nout\nerror\nusual\n");
    assert_eq!(lab.sh("node2", "mosctl wait job:away").status, 143);
    lab.sh("node2", "mosctl wait job:other").fails(125, "there is no job other");

    lab.sh("node1", "cd /srv; mosrun --detach no-such-program").fails(127, "cannot run no-such-program");
    lab.sh("node1", "cd /srv; mosrun --detach -o missing/out true")
        .fails(125, "missing/out cannot be written");
    lab.sh("node1", "cd /srv; mosrun --detach -m 900T -o both true").fails(125, "mosrun: ");
    assert_eq!(
        lab.sh("node1", "cd /srv; cat both mosrun-*.out; ls mosrun-* | wc -l").ok(),
        "out\nerror\nusual\n1\n"
    );
}

#[test]
fn the_status_of_an_earlier_job_is_not_told_for_one_on_a_dead_node() {
    let lab = still_lab!(3);
    lab.sh("node1", "mosctl wait job:$(mosrun --detach -J sim -o /dev/null true)").ok();
    lab.sh("node1", "mosctl evacuate node3").ok();
    lab.until("node1", "mosctl nodes | grep drain");
    lab.verb("kill", &["node3"]).ok();
    lab.await_up("node1", 2);
    lab.sh("node1", "mosctl wait job:sim").ok();
    lab.sh("node2", "mosrun --detach -J sim -o /dev/null sleep 600").ok();
    lab.verb("kill", &["node2"]).ok();
    lab.sh("node1", "mosctl wait job:sim").fails(125, "node node2, which does not answer");
    lab.sh("node1", "mosctl wait job:sim --home node1").ok();
}

#[test]
fn a_job_outlives_a_reboot_of_each_node_with_its_number_and_account() {
    let Some(lab) = lab(3) else { return };
    let number = start_counter(&lab);
    lab.migrate("count", "node3");
    for (node, other) in [("node1", "node2"), ("node2", "node3"), ("node3", "node1")] {
        lab.sh(other, &format!("mosctl evacuate {node}")).ok();
        lab.verb("kill", &[node]).ok();
        await_counting(&lab, other);
        lab.verb("restart", &[node]).ok();
        lab.await_up(node, 3);
        lab.sh(node, "mosctl undrain here").ok();
        ["node1", "node2", "node3"].into_iter().for_each(|node| lab.await_up(node, 3));
    }
    end_counter(&lab, "node3");
    let listed = lab.json("node3", &format!("mosctl jobs --cluster --json {number}"));
    let [job] = &listed.as_array().expect("a list")[..] else { panic!("{listed}") };
    assert!(job["job"] == "count" && job["cwd"] == "/data" && job["migrations"].as_u64() >= Some(4), "{job}");
}

#[test]
fn a_job_of_roots_is_waited_for_through_its_homes_and_gets_each_signal_once() {
    let Some(lab) = lab(2) else { return };
    let program = "$| = 1; $SIG{USR1} = sub { print qq(signal\\n) }; $SIG{TERM} = sub { exit 5 }; print qq(ready\\n); sleep 1 while 1";
    let number = lab.sh("node1", &format!("cd /data; mosrun --detach -o log perl -e '{program}'")).ok();
    let job = format!("job:{}", number.trim());
    let waiting = lab.start("node1", &format!("mosctl wait {job}"));
    lab.until("node1", "grep ready /data/log");
    for (asker, to) in [("node2", "node2"), ("node2", "node1"), ("node1", "node2")] {
        assert!(
            lab.sh(asker, &format!("mosctl rehome {job} {to}"))
                .ok()
                .contains(&format!("has its home on {to}"))
        );
    }
    lab.sh("node1", &format!("mosctl kill -s USR1 {job}")).ok();
    lab.until("node1", "grep signal /data/log");
    lab.sh("node1", &format!("mosctl kill {job}")).ok();
    assert_eq!(waiting.end().status, 5);
    assert_eq!(lab.sh("node1", "cat /data/log").ok(), "ready\nsignal\n");
}

#[test]
fn a_job_does_not_leave_its_limits_behind() {
    let Some(lab) = lab(2) else { return };
    let limits = Limits { tasks: Some(50), ..Limits::default() };
    let Ok(group) = LimitedGroup::make(limits, None, &format!("moslab-{}@test", lab.name())) else {
        return systest::skip("needs a control group for tasks");
    };
    let starter = lab.start(
        "node1",
        "cd /data; touch 0; until [ -e 1 ]; do sleep 0.02; done; exec mosrun --detach -J own sleep 600",
    );
    lab.until("node1", "test -e /data/0");
    let script = linux::proc::text(starter.pid(), &format!("task/{}/children", starter.pid()))
        .expect("it has a child");
    group.take(script.trim().parse().expect("a PID")).expect("it enters");
    lab.sh("node1", "touch /data/1").ok();
    starter.end().ok();
    lab.sh("node1", "mosctl rehome job:own node2").complains("its control group has a limit");
    lab.sh("node1", "mosctl kill job:own; mosctl wait job:own");
}

#[test]
fn a_dump_of_a_restore_saves_its_process_and_not_an_inherited_child() {
    let lab = still_lab!(1);
    lab.put("again.sh", include_str!("../../../programs/recovery/homes/again.sh"));
    assert_eq!(
        lab.sh("node1", "cd /srv; bash again.sh").ok(),
        "the other child lives\nthe script has gone on\n"
    );
}

#[test]
fn each_tie_is_named_and_its_job_runs_on() {
    let Some(lab) = lab(2) else { return };
    let jobs = [
        ("closed", "", "echo >/tmp/closed", "it has written /tmp/closed"),
        ("away", "--on node2", "echo >/tmp/away", "it has written /tmp/away"),
        ("reads", "", "exec 3</etc/passwd", "it has opened /etc/passwd"),
        ("folder", "", "cd /tmp", "it works in /tmp"),
        ("lock", "", "exec 3>held; flock 3", "lock (write) on /data/held"),
        ("orphan", "", "(sleep 600 &)", "has lost its parent"),
        ("saved", "-A 1h -C /tmp/c", "true", "its checkpoints are in no shared folder"),
        ("kept", "-j node1", "true", "runs only on node1"),
    ];
    for (name, options, tie, _) in jobs {
        let script = format!("{tie}; touch /data/{name}; exec sleep 600");
        as_user(&lab, "node1", &format!("mosrun --detach -J {name} {options} -o /dev/null sh -c '{script}'"))
            .ok();
        lab.until("node1", &format!("test -e /data/{name}"));
    }
    let _plain = lab.start_job("plain", "mosrun -J plain sleep 600");
    as_user(&lab, "node1", "mosctl evacuate here").fails(3, "root");
    lab.sh_as("nobody", "node1", "mosctl rehome job:closed node2").fails(3, "not yours");
    let ran = lab.sh("node2", "mosctl evacuate node1");
    ran.fails(4, "job plain: it was not started with `mosrun --detach`");
    for (name, .., why) in jobs {
        let line = ran.stderr.lines().find(|line| line.contains(&format!("job {name}: ")));
        assert!(line.is_some_and(|line| line.contains(why)), "{name}: {}", ran.stderr);
    }
    assert_eq!(lab.sh("node1", "ls -A /data | grep -c rehome; mosctl jobs | grep -c running").ok(), "0\n9\n");
    as_user(
        &lab,
        "node1",
        "rm /tmp/closed /tmp/away; mosctl rehome job:closed node2 && mosctl rehome job:away best",
    )
    .ok();
}

#[test]
fn installed_files_have_to_be_equal_and_need_not_be_the_same() {
    let Some(lab) = lab(2) else { return };
    // The table is longer than what an image compares of other files, and differs in one byte at first.
    let install = "mount -t tmpfs own /usr/local/share; seq 400000 >/usr/local/share/table";
    lab.sh("node1", install).ok();
    lab.sh(
        "node2",
        &format!("{install}; printf x | dd of=/usr/local/share/table bs=1 seek=70000 conv=notrunc"),
    )
    .ok();
    let program = "import mmap, os, time
table = mmap.mmap(os.open('/usr/local/share/table', os.O_RDONLY), 0, prot=mmap.PROT_READ)
print('ready', flush=True)
while not os.path.exists('end'): time.sleep(0.02)
print(len(table[:].split()))";
    as_user(&lab, "node1", &format!("mosrun --detach -J table -o log python3 -c \"{program}\"")).ok();
    lab.until("node1", "grep ready /data/log");
    as_user(&lab, "node1", "mosctl rehome job:table node2")
        .fails(4, "/usr/local/share/table has other contents");
    lab.sh("node2", "seq 400000 >/usr/local/share/table").ok();
    let script = "mosctl rehome job:table node2 >/dev/null && touch end && mosctl wait job:table && cat log";
    assert_eq!(as_user(&lab, "node1", script).ok(), "ready\n400000\n");
}

#[test]
fn a_job_keeps_its_checkpoints_through_its_homes() {
    let Some(lab) = lab(3) else { return };
    let script = "n=0; until [ -e end ]; do n=$((n + 1)); echo $n; [ -e make -a ! -e made ] && echo >made; sleep 0.02; done";
    as_user(
        &lab,
        "node1",
        &format!(
            "mkdir job; cd job; mosrun --detach -J count -A 1h -N 5 -C /data/c -o ../log sh -c '{script}'"
        ),
    )
    .ok();
    await_counting(&lab, "node1");
    as_user(
        &lab,
        "node1",
        "mosctl checkpoint job:count; mosctl rehome job:count node2; mosctl rehome job:count node3",
    )
    .ok();
    as_user(&lab, "node3", "touch job/make").ok();
    lab.until("node3", "test -e /data/job/made");
    as_user(&lab, "node3", "mosctl checkpoint job:count").ok();
    assert_eq!(
        as_user(&lab, "node1", "ls c | wc -l; cd c/*; ls *.json").ok(),
        "1\n000001.json\n000002.json\n"
    );
    // The journal of the first checkpoint leads through both changes.
    let from_first = "mosrun --detach -J again -o /dev/null -e said -R c/*/000001.json >/dev/null";
    as_user(&lab, "node1", &format!("{from_first}; mosctl wait job:again; grep 'still runs' said")).ok();
    as_user(&lab, "node3", "mosctl kill job:count; mosctl wait job:count; rm job/make").ok();
    as_user(&lab, "node1", from_first).ok();
    lab.until("node1", "test ! -e /data/job/made");
    await_counting(&lab, "node1");
    as_user(&lab, "node1", "touch job/end; mosctl wait job:again; seq $(wc -l <log) | cmp - log").ok();
}

const REHOME: &str = "mosctl rehome job:count node2";

/// Has a command on node 1 begin to give a job to node 2. Returns the command when that has a `migckpt` which stands still before its first step.
fn begin_handover(lab: &Lab, command: &str) -> Running {
    let stop = "#!/bin/sh\n[ $1 != restore ] || kill -STOP $$; exec /tmp/migckpt \"$@\"";
    let wrap = format!(
        "real=$(command -v migckpt); cp $real /tmp; echo '{stop}' >/tmp/stop; chmod 755 /tmp/stop; mount --bind /tmp/stop $real"
    );
    lab.sh("node2", &wrap).ok();
    let asking = lab.start("node1", command);
    lab.until("node2", "pgrep -r T -f 'migckpt restor[e]'");
    asking
}

/// Goes on until the job is frozen, has been rebuilt as `program` on node 2, and is offered. Its `migckpt` there stands still then.
pub fn begin_offer(lab: &Lab, command: &str, program: &str) -> Running {
    let asking = begin_handover(lab, command);
    // No offer is made before the watcher has answered.
    lab.sh("node1", "pkill -STOP -f 'shepherd watche[r]'").ok();
    lab.sh("node2", "pkill -CONT -f 'migckpt restor[e]'").ok();
    lab.until("node2", &format!("pgrep -x {program}"));
    lab.sh("node2", "pkill -STOP -x migckpt").ok();
    lab.sh("node1", "pkill -CONT -f 'shepherd watche[r]'").ok();
    lab.until("node1", "ls /data/.mos-rehome-*/offer");
    asking
}

pub fn continue_restore(lab: &Lab) {
    lab.sh("node2", "pkill -CONT -x migckpt").ok();
}

#[test]
fn a_job_runs_on_if_its_new_home_dies_before_the_freeze() {
    let Some(lab) = lab(2) else { return };
    start_counter(&lab);
    let asking = begin_handover(&lab, REHOME);
    await_counting(&lab, "node1");
    lab.sh("node1", "mosctl kill job:count").fails(1, "it is changing its home");
    lab.verb("kill", &["node2"]).ok();
    asking.end().fails(4, "keeps its home");
    end_counter(&lab, "node1");
}

#[test]
fn a_job_stays_if_its_new_home_dies_before_it_takes_the_offer() {
    let Some(lab) = lab(2) else { return };
    start_counter(&lab);
    let asking = begin_offer(&lab, REHOME, "cat");
    lab.verb("kill", &["node2"]).ok();
    asking.end().fails(4, "keeps its home");
    end_counter(&lab, "node1");
}

#[test]
fn a_job_goes_on_at_its_new_home_if_the_old_one_dies() {
    let Some(lab) = lab(2) else { return };
    start_counter(&lab);
    let _asking = begin_offer(&lab, REHOME, "cat");
    lab.verb("kill", &["node1"]).ok();
    continue_restore(&lab);
    await_counting(&lab, "node2");
    lab.sh("node2", "rm -r /data/.mos-rehome-*").ok();
    end_counter(&lab, "node2");
}

#[test]
fn one_copy_runs_if_the_old_homes_daemon_is_killed() {
    let Some(lab) = lab(2) else { return };
    start_counter(&lab);
    let _asking = begin_offer(&lab, REHOME, "cat");
    lab.verb("restart", &["--daemon", "node1"]).ok();
    await_counting(&lab, "node1");
    continue_restore(&lab);
    wait_until("the end of the restore", || lab.sh("node2", "pgrep -x migckpt").status == 1);
    lab.until("node1", "mosctl status");
    end_counter(&lab, "node1");
}

#[test]
fn nothing_is_left_at_a_new_home_whose_daemon_is_killed() {
    let Some(lab) = lab(2) else { return };
    start_counter(&lab);
    let asking = begin_offer(&lab, REHOME, "cat");
    lab.verb("restart", &["--daemon", "node2"]).ok();
    continue_restore(&lab);
    asking.end().fails(4, "keeps its home");
    lab.until("node2", "! pgrep -x migckpt && ! ls /tmp | grep mosrun-");
    lab.until("node2", "! mosctl jobs | grep count");
    lab.await_up("node1", 2);
    end_counter(&lab, "node1");
}

#[test]
fn one_copy_runs_if_the_old_end_is_killed() {
    let Some(lab) = lab(2) else { return };
    start_counter(&lab);
    let asking = begin_offer(&lab, REHOME, "cat");
    lab.sh("node1", "pkill -KILL -x migckpt").ok();
    await_counting(&lab, "node1");
    continue_restore(&lab);
    asking.end().fails(4, "keeps its home");
    end_counter(&lab, "node1");
}

#[test]
fn a_job_outlives_its_old_end_before_the_offer_and_after_it_is_taken() {
    let Some(lab) = lab(2) else { return };
    lab.put("threads.py", include_str!("../../../programs/recovery/homes/threads.py"));
    lab.put("doomed.py", include_str!("../../../programs/recovery/homes/doomed.py"));
    as_user(&lab, "node1", "mosrun --detach -J count -o log python3 -c \"$(cat /srv/threads.py)\"").ok();
    await_counting(&lab, "node1");
    let wrap = "real=$(command -v migckpt); cp $real /data/doomed.py /tmp; chmod 755 /tmp/doomed.py; mount --bind /tmp/doomed.py $real";
    lab.sh("node1", "cp /srv/doomed.py /data").ok();
    // At its second home, the job has namespaces of its own.
    for (from, to) in [("node1", "node2"), ("node2", "node1")] {
        lab.sh(from, wrap).ok();
        let rehome = |step| lab.sh(from, &format!("echo {step} >/tmp/step; mosctl rehome job:count {to}"));
        rehome("offer").fails(4, "status: 159");
        await_counting(&lab, from);
        rehome("discard").ok();
        lab.until(from, "! pgrep python3");
    }
    lab.sh("node1", "rm /data/doomed.py").ok();
    end_counter(&lab, "node1");
}

#[test]
fn the_next_daemon_sees_to_the_originals_of_a_killed_end() {
    for home in ["node1", "node2"] {
        let Some(lab) = lab(2) else { return };
        start_counter(&lab);
        let _asking = begin_offer(&lab, REHOME, "cat");
        let daemon = "$(ps -o ppid= -p $(pgrep -o -x migckpt))";
        lab.sh("node1", &format!("kill -STOP {daemon}; pkill -KILL -x migckpt")).ok();
        lab.sh("node1", "while pgrep -r R,S,D -x migckpt; do :; done; migckpt recover $(pgrep -x cat)")
            .fails(4, "migd");
        if home == "node2" {
            continue_restore(&lab);
            await_counting(&lab, "node2");
        }
        lab.verb("restart", &["--daemon", "node1"]).ok();
        lab.await_up("node1", 2);
        continue_restore(&lab);
        lab.until(if home == "node1" { "node2" } else { "node1" }, "! pgrep -x cat");
        lab.sh("node1", "rm -rf /data/.mos-rehome-*").ok();
        end_counter(&lab, home);
    }
}

#[test]
fn a_signal_for_the_frozen_original_reaches_its_copy_once() {
    let Some(lab) = lab(2) else { return };
    let program = "$| = 1; $SIG{USR1} = sub { print qq(signal\\n) }; print qq(ready\\n); select undef, undef, undef, 0.02 until -e q(end)";
    as_user(&lab, "node1", &format!("mosrun --detach -J count -o log perl -e '{program}'")).ok();
    lab.until("node1", "grep ready /data/log");
    let asking = begin_offer(&lab, REHOME, "perl");
    as_user(&lab, "node1", "pkill -USR1 -x perl").ok();
    continue_restore(&lab);
    asking.end().ok();
    lab.until("node1", "grep signal /data/log");
    assert_eq!(as_user(&lab, "node1", "touch end; mosctl wait job:count; cat log").ok(), "ready\nsignal\n");
}

#[test]
fn a_family_that_changes_its_memory_and_its_members_goes_to_and_fro() {
    let Some(lab) = lab(2) else { return };
    lab.put("family.py", include_str!("../../../programs/recovery/homes/family.py"));
    as_user(&lab, "node1", "cp /srv/family.py .; mosrun --detach -J family -o log python3 family.py").ok();
    lab.until("node1", "grep ready /data/log");
    for to in ["node2", "node1", "node2"] {
        as_user(&lab, "node1", &format!("mosctl rehome job:family {to}")).ok();
    }
    assert_eq!(as_user(&lab, "node1", "touch end; mosctl wait job:family; cat log").ok(), "ready\nright\n");
}

#[test]
fn the_scratch_of_a_detached_job_goes_along_and_ends_with_it() {
    let Some(lab) = lab(2) else { return };
    let job = r#"cd $TMPDIR; echo closed >one; exec 3>two; echo open >&3; echo ready
        until [ -e /data/end ]; do sleep 0.02; done; echo more >&3; cat one two"#;
    as_user(&lab, "node1", &format!("mosrun --detach -J own -o log sh -c '{job}'")).ok();
    lab.until("node1", "grep ready /data/log");
    let count = |node| lab.sh(node, "ls /tmp | grep -c mosrun-").stdout;
    for (from, to) in [("node1", "node2"), ("node2", "node1"), ("node1", "node2")] {
        as_user(&lab, from, &format!("mosctl rehome job:own {to}")).ok();
        assert_eq!([count(from), count(to)], ["0\n", "1\n"]);
    }
    assert_eq!(
        as_user(&lab, "node2", "touch end; mosctl wait job:own; cat log").ok(),
        "ready\nclosed\nopen\nmore\n"
    );
    lab.until("node2", "! ls /tmp | grep mosrun-");
}

#[test]
fn a_saved_job_finds_its_scratch_and_a_chosen_one_is_kept() {
    let lab = still_lab!(1);
    let script = r#"cd /srv; mosctl wait job:$(TMPDIR=/srv mosrun --detach -o chosen sh -c 'echo $TMPDIR'); cat chosen
        job=$(mosrun --detach -o log sh -c 'echo $$; until [ -e end ]; do sleep 0.02; done; mktemp | cut -c-12')
        until [ -s log ]; do sleep 0.02; done
        migckpt dump $(cat log) --tree --to image >/dev/null
        while [ -e /tmp/mosrun-$job ]; do sleep 0.1; done
        touch end; migckpt restore image; tail -n 1 log"#;
    assert_eq!(lab.sh("node1", script).ok(), "/srv\n/tmp/mosrun-\n");
}

/// A shutdown waits only some seconds for detached jobs.
#[test]
fn a_large_job_holds_up_no_other_in_an_evacuation() {
    let Some(lab) = lab_with(2, &["--bandwidth", "40mbit"]) else { return };
    let large = "import os, time; kept = os.urandom(1 << 28); open('filled', 'w').close(); time.sleep(9999)";
    as_user(&lab, "node1", &format!("mosrun --detach -J large -o /dev/null python3 -c \"{large}\"")).ok();
    lab.until("node1", "rm /data/filled");
    start_counter(&lab);
    let mut evacuation = lab.start("node1", "mosctl evacuate node1");
    lab.await_log(r#"it has another home job="count""#);
    assert!(evacuation.runs() && !lab.log("node1").contains(r#"it has another home job="large""#));
    lab.sh("node1", "pkill -9 -xo python3").ok();
    evacuation.end();
    end_counter(&lab, "node2");
}
