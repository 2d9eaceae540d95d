//! The batch queue as its users see it. The situations are functions of `programs/queue/situations.sh`.

mod chaos;
mod database;
mod faults;
mod homes;
mod nodes;
mod postgres;
mod shims;

use systest::lab::Lab;

const SOON: &str = "queue.node_timeout=8s";

/// Three nodes of two CPUs that share `/data`, with these further settings.
fn cluster(settings: &[&str]) -> Lab {
    let mut options =
        vec!["--cpus-per-node", "0", "--mem-per-node", "4G", "--shared", "/data", "--set", "cpus=2"];
    options.extend(["queue.kill_wait=1s"].iter().chain(settings).flat_map(|setting| ["--set", setting]));
    let lab = Lab::up_with(3, &options);
    for node in ["node1", "node2", "node3"] {
        let put = |name, text| std::fs::write(lab.srv(node, name), text).expect("written");
        put("situations.sh", include_str!("../../../programs/queue/situations.sh"));
        put("field.py", include_str!("../../../programs/queue/field.py"));
    }
    lab.sh("node1", "chmod 777 /data /srv").ok();
    lab
}

/// Adds a line to the table `[queue]` of each node, and restarts the daemons.
fn set_for_all(lab: &Lab, line: &str) {
    for node in ["node1", "node2", "node3"] {
        std::fs::write(lab.srv(node, "line"), format!("{line}\n")).expect("written");
        lab.sh(node, r"sed -i '/^\[queue\]/r /srv/line' /run/mos/etc/migd.toml").ok();
        lab.verb("restart", &["--daemon", node]).ok();
    }
}

#[track_caller]
fn play(lab: &Lab, user: &str, situation: &str) -> String {
    lab.sh_as(user, "node1", &format!("bash /srv/situations.sh {situation} </dev/null")).ok().trim().into()
}

/// Tests in which an ordinary user plays the situation of the test's name.
macro_rules! situations {
    ($($name:ident),* $(,)?) => {$(
        #[test]
        fn $name() {
            require_labs!();
            let lab = cluster(&[]);
            play(&lab, &lab.user(), stringify!($name));
        }
    )*};
}

situations!(
    cancel_ends_all_descendants,
    failures_to_start_are_told,
    arrays_depend_and_run_again,
    cpus_are_enforced_and_counted,
    memory_grows_by_moving_or_waiting,
    what_cannot_be_saved_is_told,
    mosrun_and_the_queue_have_one_account,
    steps_run_on_all_nodes,
    guests_end_as_others_do,
    guests_are_held_to_their_cpus,
    jobs_that_wait_for_one_node_hide_no_others,
    outputs_behind_a_link_stay_on_their_node,
    singletons_go_on_after_cancelled_ones,
    statuses_99_and_100_are_those_of_grid_engine,
    all_nodes_of_a_job_give_it_its_grace,
    no_time_limit_is_written_as_0,
);

#[test]
fn time_limits_are_outlived_in_a_shared_folder_and_as_a_guest() {
    require_labs!();
    let lab = cluster(&[]);
    for folder in ["/data", "/srv"] {
        play(&lab, &lab.user(), &format!("time_limits_are_outlived {folder}"));
    }
}

#[test]
fn room_is_made_for_wide_and_urgent_jobs() {
    require_labs!();
    let lab = cluster(&["queue.named.main.urgent=true"]);
    play(&lab, &lab.user(), "room_is_made_for_wide_and_urgent_jobs");
}

#[test]
fn named_queues_and_gpus() {
    require_labs!();
    let lab = cluster(&[
        "queue.resources.gpu=2",
        "queue.named.main={}",
        "queue.named.short={ nodes = 'node3', max_time = '1h', per_user.jobs = 1 }",
        "queue.named.staff.groups=['root']",
    ]);
    play(&lab, &lab.user(), "named_queues_and_gpus");
}

#[test]
fn a_drained_node_gets_no_jobs() {
    require_labs!();
    play(&cluster(&[]), "root", "a_drained_node_gets_no_jobs");
}

#[test]
fn a_process_that_has_left_the_jobs_control_group_ends_with_the_job() {
    require_labs!();
    play(&cluster(&[]), "root", "escaped_processes_end");
}

#[test]
fn sigkill_ends_the_grace_of_a_cancelled_job() {
    require_labs!();
    let lab = cluster(&["queue.kill_wait=1h"]);
    let id = lab.sh("node1", r#"cd /data; mosq submit sh -c 'trap "touch warned" TERM; touch begun; while :; do sleep 0.1; done'"#).ok();
    lab.until("node1", "test -e /data/begun");
    lab.sh("node1", &format!("mosq cancel {id}")).ok();
    lab.until("node1", "test -e /data/warned");
    assert_eq!(lab.sh("node1", &format!("mosq cancel -s KILL {id}timeout 100 mosq wait {id}")).status, 137);
}

#[test]
fn others_jobs_are_theirs() {
    require_labs!();
    let lab = cluster(&[]);
    play(&lab, "root", "submit_a_secret");
    play(&lab, &lab.user(), "others_jobs_are_theirs");
    // The user's number is another person's on node 2.
    let id = lab.sh_as(&lab.user(), "node1", "cd /srv; mosq submit --hold true").ok();
    let rename = format!(
        "sed 's/^{}:/stranger:/' /etc/passwd >/srv/passwd && mount --bind /srv/passwd /etc/passwd",
        lab.user()
    );
    lab.sh("node2", &rename).ok();
    assert_eq!(lab.sh_as("stranger", "node2", &format!("mosq cancel {id}")).status, 3);
}

#[test]
fn the_database_of_format_1_opens() {
    require_labs!();
    let lab = cluster(&[]);
    lab.put("queue.db.zst", include_bytes!("../../../../migd/queue/samples/format-1.db.zst"));
    lab.sh(
        "node1",
        "mkdir -m 700 /run/mos/state/queue && zstd -q -d /srv/queue.db.zst -o /run/mos/state/queue/queue.db",
    )
    .ok();
    let states = "mosq list --json 1 2 3 | python3 -S /srv/field.py state";
    assert_eq!(lab.sh("node1", states).ok(), "failed completed cancelled pending\n");
    assert_eq!(
        lab.sh("node1", "mosq release 3 && mosq wait 3 && cat /data/mosq-3.out").ok().lines().last(),
        Some("kept as stored")
    );
    // The sums of the two stored jobs have the columns for GPUs now, as that of the third has.
    let sums = lab.json("node1", "mosq usage --since 2020-01-01 --json");
    let total = |name| sums.as_array()?.iter().map(|sum| sum[name].as_u64()).sum::<Option<u64>>();
    assert_eq!((total("tasks"), total("reserved_gpu_ms")), (Some(3), Some(0)));
}
