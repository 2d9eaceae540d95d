//! Jobs with GPUs are saved, restored and moved. The situations are functions of `saving.py` and `cluster.py` in `programs/gpus`.

use super::{H200, cluster};
use std::path::Path;
use std::process::Command;
use systest::lab::Ran;

const T4: &str = "Tesla T4";
const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/gpus");

/// Plays a situation of `migckpt` alone, on a node with two GPUs.
#[track_caller]
fn on_one_machine(situation: &str) {
    let lab = cluster(&[&[H200; 2]], &[]);
    for name in ["saving.py", "jobs.py", "counter.py"] {
        lab.put(name, std::fs::read(Path::new(PROGRAMS).join(name)).expect("a program"));
    }
    lab.sh("node1", &format!("cd /srv && /usr/bin/python3 -B saving.py {situation} </dev/null")).ok();
}

/// Plays a situation of a cluster whose nodes have these GPUs.
#[track_caller]
fn in_cluster(nodes: &[&[&str]], situation: &str) {
    let lab = cluster(nodes, &["balance=off"]);
    let mut python = Command::new("/usr/bin/python3");
    python.arg("-B").arg(Path::new(PROGRAMS).join("cluster.py")).arg(situation);
    Ran::of(python.env("MOSLAB_NAME", lab.name()).env("MOSLAB", systest::build::program("moslab"))).ok();
}

#[test]
fn a_tree_with_forked_workers_is_saved_again_and_again() {
    require_labs!();
    on_one_machine("again_and_again");
}

#[test]
fn an_ordinary_user_saves_and_restores() {
    require_labs!();
    on_one_machine("as_an_ordinary_user");
}

#[test]
fn a_job_runs_on_and_its_image_is_good() {
    require_labs!();
    on_one_machine("left_running");
}

#[test]
fn managed_memory_is_refused() {
    require_labs!();
    on_one_machine("managed_memory");
}

#[test]
fn exported_memory_is_refused() {
    require_labs!();
    on_one_machine("exported_memory");
}

#[test]
fn saving_is_off_by_default() {
    require_labs!();
    on_one_machine("off_by_default");
}

#[test]
fn a_stopped_process_is_refused() {
    require_labs!();
    on_one_machine("stopped");
}

#[test]
fn a_suspended_job_is_resumed_or_saved() {
    require_labs!();
    on_one_machine("suspended");
}

#[test]
fn a_full_disk_leaves_the_job_running() {
    require_labs!();
    on_one_machine("full_disk");
}

#[test]
fn a_frozen_thread_does_not_block_the_driver() {
    require_labs!();
    on_one_machine("a_thread_holds_a_lock_of_the_driver");
}

#[test]
fn a_restore_takes_another_gpu_or_refuses() {
    require_labs!();
    on_one_machine("on_another_gpu");
}

#[test]
fn each_failure_of_the_driver_leaves_the_job_running_or_resumable() {
    require_labs!();
    on_one_machine("the_driver_fails");
}

#[test]
fn a_job_waits_for_a_gpu_that_was_taken_meanwhile() {
    require_labs!();
    on_one_machine("another_program_takes_the_gpu");
}

#[test]
fn a_job_runs_on_if_migckpt_is_killed_at_any_step() {
    require_labs!();
    on_one_machine("migckpt_is_killed_at_each_step");
}

#[test]
fn a_job_survives_its_time_limit() {
    require_labs!();
    in_cluster(&[&[H200]], "time_limit");
}

#[test]
fn a_saved_job_waits_for_a_gpu_of_its_model() {
    require_labs!();
    in_cluster(&[&[H200, T4, H200]], "resumed_on_another_gpu_of_its_type");
}

#[test]
fn the_copy_of_gpu_memory_is_not_the_jobs() {
    require_labs!();
    in_cluster(&[&[H200]], "more_gpu_memory_than_main_memory");
}

#[test]
fn an_urgent_job_takes_the_gpu_of_one_that_is_parked() {
    require_labs!();
    in_cluster(&[&[H200]], "preemption");
}

#[test]
fn a_job_is_evacuated_to_a_gpu_of_its_model() {
    require_labs!();
    in_cluster(&[&[T4], &[H200], &[T4, H200]], "evacuation");
}

#[test]
fn a_job_stays_if_no_gpu_takes_it() {
    require_labs!();
    in_cluster(&[&[H200], &[H200]], "evacuation_without_a_free_gpu");
}

#[test]
fn a_job_that_cannot_be_saved_is_told_why() {
    require_labs!();
    in_cluster(&[&[H200]], "refusals");
}

#[test]
fn checkpoints_omit_unchanged_gpu_memory_and_survive_a_crash() {
    require_labs!();
    in_cluster(&[&[H200], &[H200]], "checkpoints_and_a_crash");
}

#[test]
fn gpu_memory_goes_ahead_and_is_sent_once() {
    require_labs!();
    in_cluster(&[&[H200], &[H200]], "gpu_memory_is_sent_once");
}
