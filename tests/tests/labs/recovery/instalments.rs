//! An ordinary user saves and restores a job again and again: by hand, from the job itself, after a crash, and under Slurm.

use systest::lab::Lab;
use systest::setting;
use systest::skip;

/// A lab whose user has a folder `/srv/w`.
fn lab(nodes: u32) -> Lab {
    let lab = Lab::still(nodes, &[]);
    lab.sh("node1", &format!("install -d -o {} /srv/w", lab.user())).ok();
    lab
}

fn run(lab: &Lab, script: &str) -> String {
    lab.put("script", format!("cd /srv/w\n{script}"));
    lab.sh_as(&lab.user(), "node1", "timeout 120 bash /srv/script </dev/null").ok()
}

/// Has a pair of sockets and workers with named semaphores, and prints the squares up to the file `end`.
const POOL: &str = include_str!("../../../programs/recovery/instalments/pool.py");

#[test]
fn a_pool_with_sockets_and_semaphores_is_saved_again_and_again() {
    require_labs!();
    let lab = lab(1);
    lab.put("pool.py", POOL);
    let script = r#"goes_on() { had=$(wc -l <out); until [ $(wc -l <out) -gt $((had + 2)) ]; do sleep 0.05; done; }
        touch out; python3 /srv/pool.py >out 2>err &
        for turn in 1 2 3; do
            goes_on; migckpt dump $! --tree --to image >&2 || exit; wait
            migckpt restore image 2>>notes &
        done
        goes_on; touch end; wait $! && cat err && awk '$1 != NR * NR' out"#;
    assert_eq!(run(&lab, script), "");
}

#[test]
fn a_script_saves_itself_in_a_trap() {
    require_labs!();
    let lab = lab(1);
    let job = r#"trap 'migckpt dump $$ --tree --to image >/dev/null; echo "saved: $?" >>out' USR1
        for turn in 1 2 3; do echo $turn >>out; kill -USR1 $$; done"#;
    lab.put("job", job);
    let script = r#"ended() { while pgrep -f '^migckpt' >/dev/null; do sleep 0.05; done; }
        bash /srv/job >log 2>&1; for turn in 1 2 3; do ended; migckpt restore image; done && cat out log"#;
    assert_eq!(run(&lab, script), "1\nsaved: 0\n2\nsaved: 0\n3\nsaved: 0\n");
}

#[test]
fn instalments_end_with_the_jobs_status_and_never_repeat_one() {
    require_labs!();
    let lab = lab(1);
    let script = r#"start() { migckpt run --to image -- perl -e '$| = 1; print ++$n, "\n" and select "", "", "", 0.01 until -e "end"; exit 7' >>out 2>>err &
            had=$(wc -l <out); until [ $(wc -l <out) -gt $((had + 2)) ]; do sleep 0.05; done; }
        touch out; for turn in 1 2; do start; kill -USR1 $!; wait $!; echo $?; done
        cp -a image copy; start; touch end; wait $!; echo $?; seq $(wc -l <out) | cmp - out; ls -d image 2>/dev/null
        touch copy/restored; migckpt run --to copy true 2>/dev/null; echo $?"#;
    assert_eq!(run(&lab, script), "75\n75\n7\n4\n");
}

/// A shell on a terminal runs a program that takes a key without echo. Both are saved, and go on on another terminal.
const TERMINALS: &str = include_str!("../../../programs/recovery/instalments/terminals.py");

#[test]
fn a_shell_and_its_job_go_on_on_a_new_terminal_with_their_modes() {
    require_labs!();
    let lab = lab(1);
    lab.put("terminals.py", TERMINALS);
    assert_eq!(run(&lab, "python3 /srv/terminals.py"), "q 42 3\n");
}

/// `CRASH_RUNS` and `CRASH_SEED` choose the runs.
#[test]
fn a_job_that_is_killed_at_any_moment_is_restored_exactly_or_refused() {
    require_labs!();
    const AT_ONCE: u32 = 25;
    let lab = lab(2);
    lab.put("crashes.py", include_str!("../../../programs/recovery/instalments/crashes.py"));
    let (seed, runs) = (setting("CRASH_SEED", 1), setting("CRASH_RUNS", 12));
    let exact_from = |first: u32| {
        let script =
            format!("cd /srv/w; python3 /srv/crashes.py {first} {}", AT_ONCE.min(seed + runs - first));
        let ran = lab.sh_as(&lab.user(), "node1", &script);
        eprintln!("{}{}", ran.stderr, ran.stdout);
        ran.ok().split(' ').nth(1).and_then(|word| word.parse::<u32>().ok()).expect("a count")
    };
    let exact: u32 = (seed..seed + runs).step_by(AT_ONCE as usize).map(exact_from).sum();
    assert!(exact * 4 >= runs, "only {exact} of {runs} were not refused");
}

const APPENDS: &str = r#"
import os, time
n = 0
while not os.path.exists("end"):
    n += 1
    with open("python.log", "a") as log: print(n * n, file=log)
    time.sleep(0.02)
"#;

const OPENMP: &str = include_str!("../../../programs/recovery/instalments/openmp.c");

/// With `SLURM_WARNINGS=limits`, the jobs run into real time limits, which takes some minutes.
#[test]
fn batch_scripts_outlive_three_warnings_of_slurm_by_the_line_in_the_manual() {
    require_labs!();
    if !["/usr/sbin/slurmctld", "/usr/bin/gcc"].iter().all(|program| std::path::Path::new(program).exists()) {
        return skip("needs Slurm and gcc: run tests/setup");
    }
    let lab = lab(1);
    let manual = include_str!("../../../../docs/running.md");
    let lines = manual
        .split("```sh\n")
        .find(|block| block.starts_with("#SBATCH"))
        .and_then(|block| block.split("```").next());
    // A warning of a minute before a limit of a minute would come at once.
    let lines = lines.expect("the lines").replace("@60", "@30");
    lab.put(
        "w/python.sbatch",
        format!("#!/bin/bash\n{lines}python3 /srv/appends.py\necho done >python.done\n"),
    );
    lab.put("w/openmp.sbatch", format!("#!/bin/sh\n{lines}./openmp >openmp.log\necho done >openmp.done\n"));
    lab.put("appends.py", APPENDS);
    lab.put("openmp.c", OPENMP);
    lab.put("slurm.sh", include_str!("../../../programs/recovery/instalments/slurm.sh"));
    let warnings = std::env::var("SLURM_WARNINGS").unwrap_or("sent".into());
    let script = format!(
        "cd /srv/w; gcc -fopenmp /srv/openmp.c -o openmp && PATH=$PATH:/usr/sbin bash /srv/slurm.sh {} {warnings}",
        lab.user()
    );
    assert_eq!(lab.sh("node1", &script).ok(), "JobState=COMPLETED\n".repeat(2));
    assert_eq!(
        run(&lab, "awk '$1 != FNR * FNR' python.log openmp.log; cat *.done; ls | grep saved; :"),
        "done\ndone\n"
    );
}
