//! MPI as Debian ships it. For a long run, in which ranks of HPC Challenge and of mpi4py are moved at random:
//!
//! ```sh
//! MPI_MOVES=100 MPI_SEED=7 tests/run mpi::moved_at_random --no-capture
//! ```

use crate::recovery::spread::{await_processes, place_and_save};
use crate::steps::{as_user, node_of};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use std::collections::BTreeSet;
use std::path::Path;
use systest::lab::{Lab, Running, wait_for, wait_until};
use systest::setting;

const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// A lab with the programs, unless one of these files is missing.
macro_rules! lab_with {
    ($($path:literal),*) => {{
        if let Some(path) = [$($path),*].iter().find(|path| !Path::new(path).exists()) {
            return skips::skip_this(&format!("there is no {path}; tests/setup installs it"));
        }
        let lab = still_lab!(3);
        lab.put("jobs/ring.c", include_str!("../../../programs/workloads/mpi/ring.c"));
        lab.put("jobs/exchange.py", include_str!("../../../programs/workloads/mpi/exchange.py"));
        lab.put("jobs/hpcc.sh", include_str!("../../../programs/workloads/mpi/hpcc.sh"));
        lab
    }};
}

/// Starts the job `mpi` of an ordinary user. `command` follows the options of `mosrun`.
fn start(lab: &Lab, command: &str) -> Running {
    lab.start_job(
        "mpi",
        &format!("cd /srv/jobs && HOME=/srv/jobs {} mosrun -J mpi {command} >said", as_user(lab)),
    )
}

/// Builds and starts `ring.c` with one of the two libraries.
fn start_ring(lab: &Lab, library: &str, options: &str, ranks: usize) -> (Running, Vec<i64>) {
    lab.sh("node1", &format!("cd /srv/jobs && mpicc.{library} -o ring ring.c")).ok();
    let job = start(lab, &format!("{options} mpiexec.{library} -n {ranks} ./ring"));
    (job, await_ranks(lab, ranks))
}

/// The PIDs of the ranks, once these have talked to each other.
fn await_ranks(lab: &Lab, count: usize) -> Vec<i64> {
    let pid = |rank| {
        let text = std::fs::read_to_string(lab.srv("node1", &format!("jobs/rank{rank}"))).ok()?;
        text.strip_suffix('\n')?.parse().ok().filter(|&pid| node_of(lab, pid).is_some())
    };
    (0..count).map(|rank| wait_for("a rank", || pid(rank))).collect()
}

fn places(lab: &Lab, ranks: &[i64]) -> Vec<String> {
    ranks.iter().map(|&pid| node_of(lab, pid).expect("it runs")).collect()
}

fn finish(lab: &Lab, job: Running) {
    lab.put("jobs/end", "");
    job.end().ok();
    assert_eq!(lab.read("jobs/said"), "right\n");
}

fn moves_whole(lab: &Lab, library: &str, variable: &str) {
    let (job, ranks) =
        start_ring(lab, library, &format!("env {variable} OMPI_MCA_rmaps_base_oversubscribe=1"), 2);
    for to in ["node2", "node3", "node1", "node2"] {
        lab.migrate("mpi", to);
        assert_eq!(places(lab, &ranks), [to; 2]);
    }
    finish(lab, job);
}

#[test]
fn a_job_of_open_mpi_moves_whole() {
    moves_whole(
        &lab_with!("/usr/bin/mpicc.openmpi"),
        "openmpi",
        "OMPI_MCA_btl_vader_single_copy_mechanism=none",
    );
}

#[test]
fn a_job_of_mpich_moves_whole() {
    moves_whole(&lab_with!("/usr/bin/mpicc.mpich"), "mpich", "UCX_TLS=^cma");
}

/// Without the variables of the two tests above, a rank reads a large message from the other's memory, which needs home.
#[test]
fn ranks_that_read_each_others_memory_stay_right_through_moves() {
    let lab = lab_with!("/usr/bin/mpicc.mpich");
    for library in ["mpich", "openmpi"] {
        lab.sh("node1", "cd /srv/jobs; rm -f end rank*").ok();
        let (job, _) = start_ring(&lab, library, "env OMPI_MCA_rmaps_base_oversubscribe=1", 2);
        lab.migrate_along("mpi", ["node2", "node3", "node1", "node2"]);
        finish(&lab, job);
    }
}

/// The messages between the ranks lie in shared memory, which has changed since the checkpoint.
fn goes_on_from_a_checkpoint(lab: &Lab, library: &str) {
    // Other tests would take the numbers of the ranks' terminals.
    lab.sh("node1", "mount -t devpts devpts /dev/pts").ok();
    let (job, _) =
        start_ring(lab, library, "-A 1h -C /srv/jobs/saved env OMPI_MCA_rmaps_base_oversubscribe=1", 2);
    let segments = "cat /dev/shm/vader* | cksum";
    lab.until("node1", "mosctl checkpoint job:mpi");
    let then = lab.sh("node1", segments).stdout;
    wait_until("further messages", || library != "openmpi" || lab.sh("node1", segments).stdout != then);
    lab.sh("node1", "mosctl kill -s KILL job:mpi").ok();
    job.end();
    lab.await_gone(&["node1"], "ring");
    lab.put("jobs/end", "");
    // Only root gets the numbers of System V segments, and the ports of connections that have just ended.
    let restored = lab.sh("node1", "cd /srv/jobs && mosrun -R saved");
    let files = if library == "openmpi" { 2 } else { 0 };
    assert_eq!(
        (restored.status, restored.stderr.matches("vader_segment").count()),
        (0, files),
        "{}",
        restored.stderr
    );
    assert_eq!(lab.read("jobs/said"), "right\n");
}

#[test]
fn a_job_of_open_mpi_goes_on_from_a_checkpoint() {
    goes_on_from_a_checkpoint(&lab_with!("/usr/bin/mpicc.openmpi"), "openmpi");
}

#[test]
fn a_job_of_mpich_goes_on_from_a_checkpoint() {
    goes_on_from_a_checkpoint(&lab_with!("/usr/bin/mpicc.mpich"), "mpich");
}

/// Moves the job with checkpoints `mpi` to two hosts, and kills each of them after a checkpoint there.
fn lose_hosts(lab: &Lab) {
    for host in ["node2", "node3"] {
        lab.until("node1", &format!("migrate job:mpi {host} && mosctl checkpoint job:mpi"));
        lab.verb("kill", &[host]).ok();
        lab.await_place("mpi", "node1");
    }
}

#[test]
fn mpi4py_outlives_its_hosts() {
    let lab = lab_with!("/usr/lib/python3/dist-packages/mpi4py");
    let job = start(&lab, "-A 1h -C saved mpiexec.openmpi --oversubscribe -n 2 /usr/bin/python3 exchange.py");
    await_ranks(&lab, 2);
    lose_hosts(&lab);
    finish(&lab, job);
}

#[test]
fn hpcc_outlives_its_hosts() {
    let lab = lab_with!("/usr/bin/hpcc", "/usr/share/doc/hpcc/examples/_hpccinf.txt");
    let job = start(&lab, "-A 1h -C saved env OMPI_MCA_rmaps_base_oversubscribe=1 sh hpcc.sh 1200");
    lab.until("node1", "grep 'Begin of' /srv/jobs/hpccoutf.txt");
    lose_hosts(&lab);
    finish(&lab, job);
}

/// Starts a spread job with checkpoints, and kills two nodes on which it has ranks. `ranks`: their command.
fn lose_hosts_of_ranks(lab: &Lab, command: &str, ranks: &str, await_work: impl Fn()) {
    // Other tests would take the numbers of the ranks' terminals, and a user's restore would wait for the ports of the old ranks.
    lab.sh(
        "node1",
        "mount -t devpts -o ptmxmode=666 devpts /dev/pts && sysctl net.ipv4.tcp_max_tw_buckets=0",
    )
    .ok();
    let (job, mut old) =
        (start(lab, &format!("--spread -A 1h -C saved --patience 3s {command}")), Vec::new());
    await_work();
    for places in [["node2", "node3"], ["node3", "node1"]] {
        old = await_processes(lab, ranks, 2, &old);
        place_and_save(lab, &Vec::from_iter(old.iter().copied().zip(places)));
        lab.verb("kill", &[places[0]]).ok();
    }
    await_processes(lab, ranks, 2, &old);
    finish(lab, job);
}

#[test]
fn spread_mpi4py_outlives_the_hosts_of_its_ranks() {
    let lab = lab_with!("/usr/lib/python3/dist-packages/mpi4py");
    let command = "env MPI4PY_RC_THREAD_LEVEL=serialized mpiexec.openmpi -n 2 /usr/bin/python3 exchange.py";
    lose_hosts_of_ranks(&lab, command, "/usr/bin/python3", || drop(await_ranks(&lab, 2)));
}

#[test]
fn spread_hpcc_outlives_the_hosts_of_its_ranks() {
    let lab = lab_with!("/usr/bin/hpcc", "/usr/share/doc/hpcc/examples/_hpccinf.txt");
    lose_hosts_of_ranks(&lab, "sh hpcc.sh 2000", "hpcc", || {
        drop(lab.until("node1", "grep 'Begin of' /srv/jobs/hpccoutf.txt"))
    });
}

fn one_rank_moves(lab: &Lab, library: &str) -> Running {
    let (job, ranks) = start_ring(lab, library, "--spread", 2);
    for (rank, to) in [(0, "node1"), (1, "node2"), (1, "node3"), (0, "node2"), (1, "node1"), (1, "node3")] {
        lab.sh("node1", &format!("migrate {} {to}", ranks[rank])).ok();
        assert_eq!(node_of(lab, ranks[rank]).expect("it runs"), to);
    }
    assert_eq!(places(lab, &ranks), ["node2", "node3"]);
    lab.sh("node3", "mosctl evacuate node3").ok();
    assert_ne!(places(lab, &ranks)[1], "node3");
    job
}

#[test]
fn ranks_of_open_mpi_move_one_by_one() {
    let lab = lab_with!("/usr/bin/mpicc.openmpi");
    finish(&lab, one_rank_moves(&lab, "openmpi"));
}

#[test]
fn ranks_of_mpich_move_one_by_one() {
    let lab = lab_with!("/usr/bin/mpicc.mpich");
    let _job = one_rank_moves(&lab, "mpich");
    // Over TCP, MPICH before 4.2 may never return from `MPI_Finalize`, moved or not.
    lab.put("jobs/end", "");
    lab.await_text("jobs/said", "right");
}

#[test]
fn ranks_are_placed_at_their_start() {
    let lab = lab_with!("/usr/bin/mpicc.openmpi");
    lab.set("balance=on");
    // Ranks that have begun to talk are kept together.
    lab.put("jobs/ponder", "");
    lab.sh("node1", "cd /srv/jobs && mpicc.openmpi -o ring ring.c").ok();
    let job = start(&lab, "--spread mpiexec.openmpi -n 3 ./ring");
    wait_until("ranks on two nodes", || {
        let ranks = lab.processes("node1").into_iter().filter(|process| process["command"] == "./ring");
        BTreeSet::from_iter(ranks.map(|rank| rank["node"].to_string())).len() > 1
    });
    lab.sh("node1", "rm /srv/jobs/ponder").ok();
    finish(&lab, job);
}

#[test]
fn the_balancer_does_not_part_ranks_that_talk_all_the_time() {
    let lab = lab_with!("/usr/bin/mpicc.openmpi");
    lab.put("jobs/hurry", "");
    let (job, ranks) = start_ring(&lab, "openmpi", "--spread", 2);
    for pid in &ranks {
        lab.until("node1", &format!("migrate {pid} node1"));
    }
    // The balancer would like to move them.
    lab.sh("node1", "mosctl setspeed 2000 && mosctl policy set balance=true").ok();
    for pid in &ranks {
        lab.until(
            "node1",
            &format!("mosctl why {pid} | grep -E 'wait for its home|talks to other processes'"),
        );
    }
    let places = places(&lab, &ranks);
    assert_eq!(places[0], places[1]);
    finish(&lab, job);
}

#[test]
fn ranks_of_the_queue_stay_within_their_reservation() {
    let lab = lab_with!("/usr/bin/mpicc.openmpi");
    let submit = "mosq submit -m 1G -o said mosrun --spread mpiexec.openmpi -n 2 ./ring";
    lab.sh("node1", "cd /srv/jobs && mpicc.openmpi -o ring ring.c").ok();
    lab.until("node1", &format!("cd /srv/jobs && HOME=/srv/jobs {} {submit}", as_user(&lab)));
    let ranks = await_ranks(&lab, 2);
    lab.sh("node1", &format!("migrate {} node2", ranks[1])).fails(4, "a limit that the queue has set");
    lab.put("jobs/end", "");
    lab.sh("node1", "mosq wait 1").ok();
    assert_eq!(lab.read("jobs/said"), "right\n");
}

#[test]
fn the_values_of_the_user_win() {
    let lab = still_lab!(1);
    let said = lab.sh(
        "node1",
        "UCX_TLS=rc mosrun --spread printenv UCX_TLS OMPI_MCA_btl; mosrun printenv OMPI_MCA_btl",
    );
    assert_eq!(said.stdout, "rc\ntcp,self\n");
}

/// Moves the processes of the job that run this command, and wants the job to find all its results right.
fn move_ranks(lab: &Lab, mut job: Running, command: &str) {
    let mut dice = SmallRng::seed_from_u64(setting("MPI_SEED", 1));
    for _ in 0..setting("MPI_MOVES", 6) {
        wait_for("a move of a rank", || {
            if !job.runs() {
                return Some(());
            }
            let mut ranks = lab.processes("node1");
            ranks.retain(|process| process["command"].as_str().is_some_and(|it| it.starts_with(command)));
            let rank = ranks.choose(&mut dice)?;
            let to = NODES.choose(&mut dice).filter(|&&to| rank["node"] != to)?;
            // The rank may end just now, or be on its way.
            let moved = lab.sh("node1", &format!("migrate {} {to}", rank["pid"]));
            println!("{}{}", moved.stdout, moved.stderr);
            moved.stdout.contains("frozen").then_some(())
        });
    }
    finish(lab, job);
}

#[test]
fn moved_at_random_hpcc_passes_its_checks() {
    let lab = lab_with!("/usr/bin/hpcc", "/usr/share/doc/hpcc/examples/_hpccinf.txt");
    move_ranks(&lab, start(&lab, "--spread sh hpcc.sh"), "hpcc");
}

#[test]
fn moved_at_random_mpi4py_passes_its_checks() {
    let lab = lab_with!("/usr/lib/python3/dist-packages/mpi4py");
    let job = start(
        &lab,
        "--spread env MPI4PY_RC_THREAD_LEVEL=serialized mpiexec.openmpi -n 3 /usr/bin/python3 exchange.py",
    );
    await_ranks(&lab, 3);
    move_ranks(&lab, job, "/usr/bin/python3");
}
