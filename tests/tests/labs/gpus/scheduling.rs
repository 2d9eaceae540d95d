//! How the queue gives out, protects and shows GPUs. The situations are functions of `programs/gpus/scheduling.sh`.

use super::{H200, cluster};
use systest::lab::Lab;

#[track_caller]
fn play(lab: &Lab, user: &str, situation: &str) {
    lab.put("scheduling.sh", include_str!("../../../programs/gpus/scheduling.sh"));
    lab.sh_as(user, "node1", &format!("bash /srv/scheduling.sh {situation} </dev/null")).ok();
}

#[test]
fn a_job_can_open_only_its_own_gpus() {
    require_labs!();
    let lab = cluster(&[&[H200; 3]], &[]);
    play(&lab, &lab.user(), "a_job_can_open_only_its_own_gpus");
}

#[test]
fn jobs_are_confined_by_control_groups_of_version_2_too() {
    require_labs!();
    let lab = cluster(&[&[H200; 3]], &[]);
    if lab.sh("node1", "findmnt -t cgroup && findmnt -t cgroup2").status != 0 {
        return skips::skip_this("needs control groups of both versions");
    }
    // The daemon looks for the hierarchies when it starts its launcher.
    lab.sh("node1", "findmnt -n -l -o TARGET -t cgroup | xargs umount --lazy").ok();
    play(&lab, &lab.user(), "a_job_can_open_only_its_own_gpus");
    play(&lab, &lab.user(), "a_job_without_gpus_stays_confined_when_it_is_resumed");
}

#[test]
fn a_job_without_gpus_stays_confined_when_it_is_resumed() {
    require_labs!();
    let lab = cluster(&[&[H200]], &[]);
    play(&lab, &lab.user(), "a_job_without_gpus_stays_confined_when_it_is_resumed");
}

#[test]
fn a_job_without_gpus_stays_confined_at_another_home() {
    require_labs!();
    play(&cluster(&[&[H200], &[H200]], &[]), "root", "a_job_without_gpus_stays_confined_at_another_home");
}

#[test]
fn a_service_and_its_check_get_no_gpu() {
    require_labs!();
    let lab = cluster(&[&[H200]], &[]);
    play(&lab, &lab.user(), "a_service_and_its_check_get_no_gpu");
}

#[test]
fn steps_and_ranks_get_their_share() {
    require_labs!();
    let lab = cluster(&[&[H200; 2], &[H200; 2]], &[]);
    play(&lab, &lab.user(), "steps_and_ranks_get_their_share");
}

#[test]
fn gpus_are_chosen_by_type() {
    require_labs!();
    let lab = cluster(&[&["NVIDIA A100-SXM4-40GB/3g.20gb/1g.5gb", "Tesla T4"], &[H200]], &[]);
    play(&lab, "root", "gpus_are_chosen_by_type");
}

#[test]
fn a_failed_gpu_is_out_of_service_until_it_is_well() {
    require_labs!();
    play(&cluster(&[&[H200; 3]], &[]), "root", "a_failed_gpu_is_out_of_service_until_it_is_well");
}

#[test]
fn a_driver_that_hangs_holds_up_nothing_else() {
    require_labs!();
    let lab = cluster(&[&[H200; 2]], &[]);
    play(&lab, "root", "a_driver_that_hangs_holds_up_nothing_else");
    lab.verb("restart", &["--daemon", "node1"]).ok();
    play(&lab, "root", "a_job_stays_confined_while_the_driver_hangs");
}

#[test]
fn use_is_shown_and_accounted() {
    require_labs!();
    let lab = cluster(&[&[H200]], &["web=127.0.0.1:7780"]);
    play(&lab, &lab.user(), "use_is_shown_and_accounted");
}

#[test]
fn fair_share_counts_gpus() {
    require_labs!();
    let lab = cluster(&[&[H200]], &["queue.gpu_weight=1000"]);
    let submit = |user: &str, words: &str| lab.sh_as(user, "node1", &format!("cd /data; mosq {words}")).ok();
    // The user reserves fewer CPUs than root, for less time, but with a GPU.
    submit(&lab.user(), "run --gres gpu:1 sleep 0.3");
    submit("root", "run -c 4 sleep 2");
    submit("root", "submit -c 4 -o /dev/null sh -c 'until [ -e go ]; do sleep 0.1; done'");
    let last = submit(&lab.user(), "submit -c 4 -o /dev/null sh -c 'echo user >>order'");
    submit("root", "submit -c 4 -o /dev/null sh -c 'umask 0; echo root >>order'");
    assert_eq!(
        lab.sh("node1", &format!("cd /data; touch go; mosq wait {} >&2; cat order", last.trim())).ok(),
        "root\nuser\n"
    );
}

#[test]
fn the_database_of_format_3_opens() {
    require_labs!();
    let lab = cluster(&[&[H200]], &[]);
    lab.put("queue.db.zst", include_bytes!("../../../../migd/queue/samples/format-3.db.zst"));
    let unpack =
        "mkdir -m 700 /run/mos/state/queue && zstd -q -d /srv/queue.db.zst -o /run/mos/state/queue/queue.db";
    lab.sh("node1", unpack).ok();
    let ended = &lab.json("node1", "mosq list --json 1")[0];
    assert_eq!(ended["shares"][0]["gpus"][0]["kind"], "h200");
    assert_eq!(
        lab.json("node1", "mosq usage --since 2020-01-01 --json")[0]["gpu_use"]["peak_bytes"],
        1u64 << 30
    );
    assert_eq!(lab.sh("node1", "mosq release 2 >&2 && mosq wait 2 >&2 && cat /data/held.out").ok(), "0\n");
}
