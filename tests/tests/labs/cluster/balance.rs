//! Tests a cluster that balances itself: unequal nodes, and unequal jobs that all start on one node.

use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};
use systest::lab::{Lab, Ran, wait_for, wait_until};

/// CPUs of the nodes, as 1 : 1 : 2.
const SPEEDS: [f64; 3] = [0.4, 0.4, 0.8];
/// CPU time of the jobs, s, with `BALANCE_LONG=1`. Otherwise they take an eighth of it.
const LENGTHS: [f64; 12] = [4.5, 12.5, 3.0, 15.5, 7.0, 2.0, 11.0, 5.5, 18.0, 4.0, 9.5, 1.5];
/// A job that computes in one process, and prints its result.
const JOB: &str = "x=$1; i=0; while [ $i -lt $1 ]; do x=$(( (x * 1103515245 + 12345) % 2147483648 )); \
                   i=$((i+1)); done; echo $x\n";

fn result_of(rounds: u64) -> u64 {
    (0..rounds).fold(rounds, |x, _| (x * 1_103_515_245 + 12345) % 2_147_483_648)
}

/// The shortest time in which preemptive machines of these speeds can do this work (Horvath, Lam, Sethi, JACM 1977).
fn optimum(work: &[f64], speeds: &[f64]) -> f64 {
    let (mut work, mut speeds) = (work.to_vec(), speeds.to_vec());
    work.sort_by(|a, b| b.total_cmp(a));
    speeds.sort_by(|a, b| b.total_cmp(a));
    let of_largest = |k: usize| work[..k].iter().sum::<f64>() / speeds[..k].iter().sum::<f64>();
    let all = work.iter().sum::<f64>() / speeds.iter().sum::<f64>();
    (1..speeds.len().min(work.len())).map(of_largest).fold(all, f64::max)
}

/// Rounds that a job does at present in a second of CPU time.
fn rounds_per_second(lab: &Lab) -> f64 {
    const ROUNDS: u64 = 200_000;
    let job = lab.srv("node1", "job");
    // The first number of `schedstat` is the time on a CPU, ns (proc(5)).
    let script =
        format!("set -- {ROUNDS}; . {}; read ran rest < /proc/$$/schedstat; echo $ran", job.display());
    let said = Ran::of(Command::new("sh").args(["-c", &script])).ok();
    let ran: f64 = said.lines().last().and_then(|line| line.parse().ok()).expect("a number");
    ROUNDS as f64 * 1e9 / ran
}

/// CPU time that the jobs' processes have used on all nodes together.
#[derive(Default)]
struct Used(HashMap<(i32, u64), u64>);

impl Used {
    /// Reads the CPU time of all jobs. It must run often, as time that a process has used after the last look does not
    /// count.
    fn look(&mut self) {
        for process in procfs::process::all_processes().into_iter().flatten().flatten() {
            let is_job = || process.cmdline().is_ok_and(|words| words.iter().take(2).eq(["sh", "/srv/job"]));
            // A process that has just ended was counted by an earlier look.
            if let Ok(stat) = process.stat()
                && stat.comm == "sh"
                && is_job()
            {
                self.0.insert((stat.pid, stat.starttime), stat.utime + stat.stime);
            }
        }
    }

    fn secs(&self) -> f64 {
        self.0.values().sum::<u64>() as f64 / procfs::ticks_per_second() as f64
    }
}

#[test]
fn optima_are_those_of_the_paper() {
    assert_eq!(optimum(&[4.0, 4.0, 4.0, 4.0], &[1.0, 1.0, 2.0]), 4.0);
    assert_eq!(optimum(&[10.0, 1.0], &[1.0, 2.0]), 5.0, "one long job can use one machine only");
}

#[test]
fn twelve_jobs_on_three_unequal_nodes() {
    let shares = SPEEDS.map(|cpus| cpus.to_string()).join(",");
    let lab = lab!(3, "--cpus-per-node", &shares);
    lab.put("job", JOB);
    let per_second = rounds_per_second(&lab);
    let is_long = std::env::var_os("BALANCE_LONG").is_some();
    let planned = LENGTHS.map(|seconds| if is_long { seconds } else { seconds / 8.0 });
    let rounds = planned.map(|seconds| (seconds * per_second) as u64);
    let list = rounds.map(|rounds| rounds.to_string()).join(" ");
    let script = format!("for n in {list}; do mosrun -J j$n sh /srv/job $n > /srv/out.$n 2>&1 & done; wait");
    let started = Instant::now();
    let mut running = lab.start("node1", &script);
    let mut used = Used::default();
    while running.runs() {
        used.look();
        thread::sleep(Duration::from_millis(if is_long { 100 } else { 500 }));
    }
    running.end().ok();
    let makespan = started.elapsed().as_secs_f64();
    // A machine with other users may become faster or slower within a minute, so the lengths follow the CPU time that
    // the jobs really took.
    let slower = used.secs() / LENGTHS.iter().sum::<f64>();
    let lengths = LENGTHS.map(|seconds| seconds * slower);

    for rounds in rounds {
        let said = lab.read(&format!("out.{rounds}"));
        assert_eq!(said, format!("{}\n", result_of(rounds)), "the job of {rounds} rounds");
    }
    let moves = lab.moves().iter().filter(|one| one["phase"] == "done").count();
    let best = optimum(&lengths, &SPEEDS);
    println!("makespan {makespan:.1} s, optimum {best:.1} s, ratio {:.2}, {moves} moves", makespan / best);
    assert!(moves >= 2, "work has left the node on which it was started");
    // The jobs take turns by the clock: the slower the machine, the more moves.
    let most = 4.0 * LENGTHS.len() as f64 * (makespan / optimum(&planned, &SPEEDS)).max(1.0);
    assert!(moves as f64 <= most, "{moves} moves of {} jobs are thrash, more than {most:.0}", LENGTHS.len());
}

/// Works that go on for ever in the same way: looking at files, starting programs, writing a little, computing.
const FOR_EVER: [(&str, &str); 4] = [
    (
        "walker",
        "exec perl -e 'while (1) { for (glob q(/srv/tree/*)) { stat; open F, $_; $x = <F>; close F } }'",
    ),
    ("script", "while :; do /bin/true; done"),
    ("writer", "exec perl -e 'open F, q(>/srv/out); while (1) { syswrite F, qq(a\\n); sysseek F, 0, 0 }'"),
    ("loop", "exec perl -e '$x = ($x * 31 + 7) % 65521 while 1'"),
];

#[test]
fn who_needs_its_home_stays_on_a_busy_one_and_who_computes_leaves() {
    let lab = lab!(3);
    fs::create_dir(lab.srv("node1", "tree")).expect("made");
    (0..500).for_each(|n| lab.put(&format!("tree/{n}"), "a\n"));
    // These loops are no jobs, so they keep the home busy whatever the balancer does.
    let _busy = [(); 4].map(|()| lab.start("node1", "exec perl -e '1 while 1'"));
    let _jobs = FOR_EVER.map(|(name, work)| {
        lab.put(name, work);
        lab.start("node1", &format!("exec mosrun -J {name} sh /srv/{name}"))
    });
    wait_for("the job that computes to leave", || {
        (lab.job("node1", "loop")?["node"] != "node1").then_some(())
    });
    // The balancer must have considered the other jobs as well.
    for job in ["walker", "writer"] {
        let pid = lab.await_job("node1", job);
        wait_until(&format!("a decision about the {job}"), || {
            let why = lab.sh("node1", &format!("mosctl why {pid}")).stdout;
            why.contains("calls for each second of CPU time") && why.contains("waits_there")
        });
    }
    let moves = lab.moves();
    // To start a program takes twice as long away, and several times as long on a busy node.
    assert!(moves.iter().all(|one| one["job"] == "loop" || one["job"] == "script"), "{moves:?}");
}

/// A pool whose workers share memory with their parent. They run for long enough to be worth a node each.
const POOL: &str = "import mmap, multiprocessing, time
common = mmap.mmap(-1, 8192)
def work(n):
    while time.process_time() < 4: sum(range(9999))
if __name__ == '__main__': multiprocessing.Pool(2).map(work, range(2))";

#[test]
fn a_pool_with_common_memory_moves_as_a_whole_and_does_not_come_home_to_part() {
    let lab = lab!(3, "--cpus-per-node", "0.3,0.5,0.5");
    lab.put("pool.py", POOL);
    let _busy = [(); 2].map(|()| lab.start("node1", "exec perl -e '1 while 1'"));
    lab.sh("node1", "mosrun python3 /srv/pool.py").ok();
    let history = lab.sh("node1", "mosctl history; mosctl history --decisions").ok();
    assert!(history.contains("node1 -> ") && !history.contains("come home to part"), "{history}");
    assert!(history.matches("failed: it shares").count() <= 2, "each worker is asked about once: {history}");
}

#[test]
fn the_workers_of_a_pool_get_a_node_each() {
    let lab = lab!(3, "--cpus-per-node", "0.3");
    let pool = "import multiprocessing; multiprocessing.Pool(3).map(sum, [range(9_000_000)] * 9999, 1)";
    let _pool = lab.start("node1", &format!("sleep 2; exec mosrun python3 -c '{pool}'"));
    wait_until("workers on both other nodes", || {
        let all = lab.processes("node1");
        ["node2", "node3"].iter().all(|node| all.iter().any(|one| one["node"] == *node))
    });
}

/// Short programs, three at a time, that begin and end together.
const BUILD: &str = "seq 100000 > /srv/list; \
                     exec xargs -a /srv/list -n1 -P3 perl -e '$x = ($x * 31 + 7) % 65521 for 1..2_000_000'";
/// Programs that run for ever beside each other.
const BESIDE: &str = "for n in 1 2; do perl -e '$x = ($x * 31 + 7) % 65521 while 1' & done; wait";

#[test]
fn a_build_leaves_a_busy_home_as_a_whole() {
    let lab = lab!(3);
    lab.put("build", BUILD);
    let _busy = [(); 2].map(|()| lab.start("node1", "exec perl -e '1 while 1'"));
    let _build = lab.start("node1", "exec mosrun -J build sh /srv/build");
    wait_until("the build to be away", || {
        let build: Vec<Value> =
            lab.processes("node1").into_iter().filter(|process| process["job"] == "build").collect();
        !build.is_empty() && build.iter().all(|process| process["node"] != "node1")
    });
}

#[test]
fn programs_that_run_for_long_get_nodes_of_their_own() {
    let lab = lab!(3);
    lab.put("beside", BESIDE);
    let _busy = [(); 2].map(|()| lab.start("node1", "exec perl -e '1 while 1'"));
    let _beside = lab.start("node1", "exec mosrun -J beside sh /srv/beside");
    wait_until("both programs to be on nodes of their own", || {
        let is_program = |process: &Value| {
            process["job"] == "beside"
                && process["command"].as_str().is_some_and(|words| words.starts_with("perl"))
        };
        let all = lab.processes("node1").into_iter().filter(is_program);
        let nodes: HashSet<String> = all.map(|process| process["node"].to_string()).collect();
        nodes.len() == 2 && nodes.iter().all(|node| !node.contains("node1"))
    });
}

/// Starts programs of some 50 ms, as long as there is no file `/srv/files`.
const SCRIPT: &str = "until [ -e /srv/files ]; do perl -e '$x += $_ for 1..1_500_000'; done";

#[test]
fn a_script_leaves_a_rival_and_comes_home_while_it_works_on_files() {
    let lab = lab!(2, "--cpus-per-node", "0.3");
    let files = "perl -e 'mkdir q(/srv/d) and rmdir q(/srv/d) while -e q(/srv/files)'";
    lab.put("script", format!("while :; do {SCRIPT}; {files}; done"));
    let _script = lab.start("node1", "exec mosrun -J script sh /srv/script");
    // The rival is no job, and has run for a shorter time.
    thread::sleep(Duration::from_secs(4));
    let _rival = lab.start("node1", &SCRIPT.replace("files", "never"));
    lab.await_place("script", "node2");
    lab.put("files", "");
    lab.await_place("script", "node1");
}

#[test]
fn a_pipeline_leaves_as_a_whole_after_its_script_has_copied_files() {
    let lab = lab!(2, "--cpus-per-node", "0.2,0.5");
    let script = "cp -a /usr/include/linux /srv; seq inf | sed s/1/2/ | awk '{ print $1 + 1 }' | md5sum";
    lab.put("script", script);
    let _script = lab.start("node1", "exec mosrun -J script sh /srv/script");
    wait_until("the shell and its four programs to be away", || {
        lab.processes("node1").iter().filter(|one| one["node"] == "node2").count() == 5
    });
}

/// A job that takes ten more MiB again and again, and then waits for a sign.
const GROWS: &str = "$x = ''; for (1..25) { $x .= 'x' x 10485760; select undef, undef, undef, 0.3 } \
                     select undef, undef, undef, 0.05 until -e '/srv/go'; print length($x), qq(\n)";

#[test]
fn who_fills_its_node_leaves_before_it_is_full() {
    let lab = lab!(2, "--mem-per-node", "300M,2G");
    lab.put("grows.pl", GROWS);
    // A process that runs out of memory is lost, so it must leave even with the balancer off.
    lab.set("balance=off");
    let running = lab.start("node1", "mosrun -J grows perl /srv/grows.pl");
    lab.await_place("grows", "node2");
    let decided = lab.sh("node1", "mosctl history --decisions").ok();
    assert!(decided.contains("short of memory"), "{decided}");
    lab.put("go", b"");
    assert_eq!(running.end().ok(), "262144000\n");
    // A recorded decision can be made again.
    let same = lab.json("node1", "mosctl policy simulate --set keep_memory_ms=1 --json");
    assert!(same["differences"].as_array().is_some_and(Vec::is_empty), "{same}");
    assert!(same["moves_before"].as_u64() > Some(0), "{same}");
}

#[test]
fn a_process_is_not_its_own_rival_for_the_best_node() {
    let lab = lab!(2, "--cpus-per-node", "0.4,0.22");
    lab.set("balance=off");
    let _job = lab.start_job("loop", "exec mosrun -J loop perl -e '1 while 1'");
    lab.sh("node1", "sleep 4; migrate job:loop best").ok();
    assert_eq!(lab.place("loop"), "node1");
    lab.sh("node1", "migrate job:loop node2 && sleep 2").ok();
    // The load of node 1 shows the process for a while after it has left.
    wait_until("node 1 to be the best again", || {
        lab.sh("node1", "migrate job:loop best").ok();
        lab.place("loop") == "node1"
    });
}
