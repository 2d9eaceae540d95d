//! Five kinds of jobs with checkpoints meet each kind of fault while they are away. Every cell checks who runs, the exit
//! statuses, every byte of the results, and that nothing is left.
//!
//! `FAULT_MATRIX=N` runs all cells N times instead of a few once, and `FAULTS=Cut,Host` only the faults whose names begin so.

use std::fs;
use std::time::Duration;
use systest::build::program;
use systest::lab::{Lab, wait_for, wait_until};
use systest::memory::Limit;
use systest::setting;

/// Prints or appends lines that carry their checksums. It takes its time until there is a file `go`, as all jobs here do.
const LINES: &str = include_str!("../../../programs/recovery/fault_matrix/lines.pl");

const MAKEFILE: &str = "
ALL := $(addprefix made/,$(shell seq 60))
all: $(ALL)
\t@until test -e go; do sleep 0.5; done
made/%: todo/%
\t@test -e go || sleep 1.2; mv $< $@; echo $* >> $@; echo $* >> make.log
";

/// Each job writes its exit status into a file of its name.
const RUN: &str = include_str!("../../../programs/recovery/fault_matrix/run.sh");

/// Jobs with pipes to others, and the names of all jobs.
const PIPED: (&str, &[&str]) = (
    r#"long | run xz xz -1 --block-size=5000 > out.xz &
    run first perl lines 500 '%d %s' | run second stdbuf -oL tr ' ' : | run third cat > pipeline.out &
    sql | run sqlite sqlite3 db & wait"#,
    &["counter", "xz", "first", "second", "third", "sqlite", "make"],
);

/// Jobs for a home that dies, and their names. The other end of a pipe dies with home, so each pipeline is one job.
const WHOLE: (&str, &[&str]) = (
    r#"run xz bash -c 'long | xz -1 --block-size=5000' > out.xz &
    run pipeline bash -c "perl lines 500 '%d %s' | stdbuf -oL tr ' ' : | cat" > pipeline.out &
    run sqlite bash -c 'sql | sqlite3 db' & wait"#,
    &["counter", "xz", "pipeline", "sqlite", "make"],
);

/// Prints what is wrong with the jobs' files.
const ALL_ARE_RIGHT: &str = r#"
cd /srv/w; perl lines 500 '%d %s' | cmp - counter.log; test "$(cat state)" = 500 || echo state
xz -dk out.xz; perl lines 500 '%d %2$s %2$s %2$s %2$s %2$s %2$s' | cmp - out
perl lines 500 '%d:%s' | cmp - pipeline.out
sqlite3 db 'select * from t order by n' > rows; perl lines 300 '%d|%s' | cmp - rows
test "$(sqlite3 db 'pragma integrity_check; select * from all_' | xargs)" = 'ok 300' || echo database
seq 60 > all; sort -n make.log | cmp - all; ls todo
for n in $(seq 60); do printf 'todo %d\n%d\n' $n $n; done > all; cat $(seq -f made/%g 60) | cmp - all
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    HostKilled,
    HostSilent,
    HostShepherdKilled,
    /// The host's kernel kills the jobs' processes one by one, as another program takes all memory.
    OutOfMemory,
    Cut(u64),
    Flapping,
    DaemonKilled(&'static str),
    DaemonStopped(&'static str),
    /// The daemon ends in order, and another file starts.
    DaemonUpgraded(&'static str),
    DiskFull,
    HomeShepherdKilled,
    HomeKilled,
}

/// The expected effect of a fault on the jobs.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    StayAway,
    ComeHome,
    StartAgain,
    GoOnByHand,
}

const DAEMON: &str = "-f '^[^ ]*migd --name'";

impl Fault {
    fn all() -> Vec<Fault> {
        use Fault::*;
        let of_daemons =
            [DaemonKilled, DaemonStopped, DaemonUpgraded].map(|kind| [kind("node1"), kind("node2")]);
        let of_hosts =
            [HostKilled, HostSilent, HostShepherdKilled, OutOfMemory, Cut(3), Cut(15), Cut(60), Flapping];
        [&of_hosts, of_daemons.as_flattened(), &[DiskFull, HomeShepherdKilled, HomeKilled]].concat()
    }

    fn patience(self) -> &'static str {
        if matches!(self, Fault::HostSilent | Fault::HomeKilled) { "3s" } else { "90s" }
    }

    fn happen(self, lab: &Lab, limit: Option<&Limit>) -> Fate {
        let cut = |seconds: f64| {
            lab.verb("partition", &["node2"]).ok();
            std::thread::sleep(Duration::from_secs_f64(seconds));
            lab.verb("heal", &[]).ok();
        };
        match self {
            Fault::HostKilled => drop(lab.verb("kill", &["node2"]).ok()),
            Fault::HostSilent => drop(lab.verb("partition", &["node2"]).ok()),
            Fault::HostShepherdKilled => lab.kill_host_shepherds("node2"),
            Fault::OutOfMemory => limit.expect("a control group for memory").exhaust(),
            Fault::Cut(seconds) => cut(seconds as f64),
            Fault::Flapping => [0.3, 1.2, 2.5, 0.1, 3.1, 0.7].into_iter().for_each(cut),
            Fault::DaemonKilled(node) => drop(lab.verb("restart", &["--daemon", node]).ok()),
            Fault::DaemonStopped(node) => {
                lab.sh(node, &format!("pkill -STOP {DAEMON} && sleep 4 && pkill -CONT {DAEMON}")).ok();
            }
            Fault::DaemonUpgraded(node) => {
                lab.sh(node, "umount --lazy /run/mos/bin/migd").ok();
                lab.sh(node, &format!("pkill {DAEMON} && while pgrep {DAEMON}; do sleep 0.05; done")).ok();
                lab.verb("restart", &["--daemon", node]).ok();
            }
            Fault::DiskFull => {
                let is_told = || read(lab, "counter.err").contains("No space left").then_some(());
                wait_for("the user to be told", || {
                    lab.sh("node1", "cat /dev/zero >> /srv/c/full");
                    is_told()
                });
                lab.sh("node1", "rm /srv/c/full").ok();
            }
            Fault::HomeShepherdKilled => drop(lab.sh("node1", "pkill -9 -f '[s]hepherd home'").ok()),
            Fault::HomeKilled => drop(lab.verb("restart", &["node1"]).ok()),
        }
        if let Fault::DaemonKilled(node) | Fault::DaemonUpgraded(node) = self {
            // A new daemon has its balancer on again.
            lab.sh(node, "mosctl policy set balance=off").ok();
        }
        match self {
            Fault::HostKilled
            | Fault::HostSilent
            | Fault::HostShepherdKilled
            | Fault::OutOfMemory
            | Fault::HomeShepherdKilled => Fate::StartAgain,
            Fault::DaemonUpgraded(_) => Fate::ComeHome,
            Fault::HomeKilled => Fate::GoOnByHand,
            _ => Fate::StayAway,
        }
    }
}

fn read(lab: &Lab, name: &str) -> String {
    fs::read_to_string(lab.srv("node1", &format!("w/{name}"))).unwrap_or_default()
}

/// Whether each job has a checkpoint that was taken away from home, after another one.
fn all_have_checkpoints(lab: &Lab, names: &[&str]) -> bool {
    let listed = lab.sh("node1", "mosctl checkpoints list /srv/c").stdout;
    let of =
        |name: &str| listed.lines().filter(|line| line.starts_with(name) && line.contains(" node2 ")).count();
    names.iter().all(|name| of(name) >= 2)
}

fn all_run_on(lab: &Lab, names: &[&str], node: &str) {
    wait_until(&format!("all jobs to run on {node}"), || {
        let all = lab.processes("node1");
        let is_there = |name: &&str| {
            let mut own = all.iter().filter(|one| one["job"] == *name).peekable();
            own.peek().is_some() && own.all(|one| one["node"] == node && one["state"] != "cut off")
        };
        names.iter().all(is_there)
    });
}

fn meet(fault: Fault, round: u64) {
    let lab = Lab::up(2);
    let user = lab.user();
    let limit = (fault == Fault::OutOfMemory).then(|| Limit::of(lab.init("node2"), 400 << 20)).flatten();
    if let Fault::DaemonUpgraded(node) = fault {
        fs::copy(program("migd"), lab.srv(node, "older")).expect("copied");
        lab.sh(node, "mount --bind /srv/older /run/mos/bin/migd").ok();
        lab.verb("restart", &["--daemon", node]).ok();
        ["node1", "node2"].iter().for_each(|node| lab.await_up(node, 2));
    }
    let disk = if fault == Fault::DiskFull { "mount -t tmpfs -o size=64m full /srv/c;" } else { "" };
    lab.sh(
        "node1",
        &format!("mosctl policy set balance=off; mkdir /srv/w /srv/c; {disk} chown {user} /srv/w /srv/c"),
    )
    .ok();
    let (others, names) = if fault == Fault::HomeKilled { WHOLE } else { PIPED };
    for (name, text) in [("lines", LINES), ("Makefile", MAKEFILE), ("jobs", &format!("{RUN}{others}"))] {
        lab.put(&format!("w/{name}"), text);
    }
    let jobs = lab.start_as(&user, "node1", &format!("PATIENCE={} bash /srv/w/jobs", fault.patience()));
    for name in names {
        lab.await_job("node1", name);
        lab.migrate(name, "node2");
    }
    wait_until("checkpoints away", || all_have_checkpoints(&lab, names));
    // The fault comes at another moment between two checkpoints in each round.
    std::thread::sleep(Duration::from_millis(round * 379 % 1000));
    let fate = fault.happen(&lab, limit.as_ref());
    match fate {
        Fate::StayAway => all_run_on(&lab, names, "node2"),
        Fate::ComeHome | Fate::StartAgain => all_run_on(&lab, names, "node1"),
        Fate::GoOnByHand => wait_until("the guests to end", || lab.sh("node2", "pgrep -x perl").status == 1),
    }
    lab.verb("heal", &[]).ok();
    lab.sh("node1", "touch /srv/w/go").ok();
    let ran = jobs.end();
    for name in names {
        if fate == Fate::GoOnByHand {
            let ran = lab.sh_as(&user, "node1", &format!("mosrun -R /srv/c/{name}-*"));
            assert!(ran.status == 0 && !ran.stderr.contains("is not as it was"), "{name}: {ran:?}");
            continue;
        }
        let (status, said) = (read(&lab, &format!("{name}.status")), read(&lab, &format!("{name}.err")));
        assert_eq!(status, "0\n", "{name}: {said}{}", ran.stderr);
        let is_told = match fate {
            Fate::StartAgain => {
                said.contains("from its checkpoint") && said.contains("node2") && !said.contains("note:")
            }
            _ => said.is_empty() || fault == Fault::DiskFull,
        };
        assert!(is_told, "{name}: {said}");
    }
    assert_eq!(lab.sh("node1", &format!("exec 2>&1; {ALL_ARE_RIGHT} true")).ok(), "");
    nothing_is_left(&lab, fault);
}

fn nothing_is_left(lab: &Lab, fault: Fault) {
    for node in ["node1", "node2"].into_iter().filter(|node| (fault, *node) != (Fault::HostKilled, "node2")) {
        let left = || {
            lab.sh(node, "pgrep -f '[s]hepherd (ho|guest|relay)|[p]erl lines|[m]os-witness|[m]osstandby'")
                .stdout
        };
        wait_until(&format!("all to end on {node}"), || left().is_empty());
    }
    // The jobs have gone on with their files, but parts and journals must be whole.
    let said = lab.sh("node1", "mosctl checkpoints verify /srv/c 2>&1 | grep '\\.part\\|\\.journal'; mosctl checkpoints rm /srv/c >/dev/null");
    assert_eq!(said.stdout + &said.stderr, "");
    // The watcher outlives a job by a moment, and then removes its own journal.
    wait_until("the folders to go", || lab.sh("node1", "ls -A /srv/c").ok().is_empty());
}

#[test]
fn jobs_with_checkpoints_outlive_faults() {
    require_labs!();
    let rounds @ 1.. = setting("FAULT_MATRIX", 0u64) else {
        return [Fault::HostKilled, Fault::HomeKilled, Fault::HostSilent]
            .into_iter()
            .for_each(|fault| meet(fault, 1));
    };
    let chosen = std::env::var("FAULTS").unwrap_or_default();
    let is_chosen = |fault: &Fault| chosen.split(',').any(|name| format!("{fault:?}").starts_with(name));
    let mut failed = Vec::new();
    for fault in Fault::all().into_iter().filter(is_chosen) {
        let green =
            (0..rounds).filter(|&round| std::panic::catch_unwind(|| meet(fault, round)).is_ok()).count();
        println!("{fault:?}: {green} of {rounds}");
        failed.extend((green as u64 != rounds).then_some(fault));
    }
    assert_eq!(failed, []);
}
