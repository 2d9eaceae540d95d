//! Rows of the feature table about the commands themselves.

use super::{Feature, Instead, Same, Yes};

const CHECKPOINTS: &str = "tests/tests/labs/recovery/checkpoints.rs";

pub const FEATURES: &[Feature] = &[
    (
        "images that lie",
        Yes("checkpoint/tests/roundtrip/hostile.rs", "images_that_lie"),
        Same,
        "an error that says why, no process, no socket's name and no System V segment left",
    ),
    (
        "a dump that leaves the process running",
        Yes("checkpoint/tests/roundtrip/traceless.rs", "a_dump_leaves_no_trace"),
        Instead("does not apply"),
        "",
    ),
    (
        "the command is killed while it has the process frozen",
        Yes("checkpoint/tests/dump_cli.rs", "a_dump_that_is_killed_lets_the_process_go"),
        Yes("tests/tests/labs/recovery/faults.rs", "homes_shepherd_is_killed_in_the_middle_of_a_move"),
        "",
    ),
    (
        "checkpoints of a running job, and going on from one by hand",
        Yes(CHECKPOINTS, "a_job_at_home_gets_small_checkpoints_and_goes_on_from_one"),
        Yes(CHECKPOINTS, "a_checkpoint_under_way_does_not_block_a_move"),
        "`mosrun -A` and `-R`; such a job moves as a whole",
    ),
    (
        "a job with checkpoints loses its host",
        Instead("does not apply"),
        Yes("tests/tests/labs/recovery/fault_matrix.rs", "jobs_with_checkpoints_outlive_faults"),
        "it starts again at home; [limits](checkpoints.md#limits)",
    ),
    (
        "a process of such a job is killed on its host for lack of memory",
        Instead("does not apply"),
        Yes(
            "tests/tests/labs/recovery/checkpoints.rs",
            "a_job_whose_child_is_killed_for_lack_of_memory_starts_again_and_its_neighbour_stays",
        ),
        "the job starts again at home",
    ),
    (
        "such a job loses its home shepherd",
        Instead("does not apply"),
        Yes(
            "tests/tests/labs/recovery/checkpoints.rs",
            "files_locks_and_signals_are_those_of_the_checkpoint_when_the_home_shepherd_dies",
        ),
        "`mosstandby` starts it again",
    ),
    (
        "files that such a job has changed away are put back by hand or by a successor",
        Yes(
            "tests/tests/labs/recovery/buckets.rs",
            "a_successor_takes_back_the_names_that_the_job_has_changed_away",
        ),
        Instead("does not apply"),
        "by the journal beside the checkpoint",
    ),
    (
        "a job with checkpoints loses its home",
        Yes(
            "tests/tests/labs/recovery/buckets.rs",
            "one_node_takes_over_the_job_of_a_dead_home_but_not_of_one_that_is_only_cut_off",
        ),
        Same,
        "`--restart anywhere`; [what it needs](checkpoints.md#when-home-dies)",
    ),
    (
        "the link to home is cut",
        Instead("does not apply"),
        Yes("tests/tests/labs/recovery/cuts.rs", "a_cut_is_a_pause_that_no_program_notices"),
        "a pause, for as long as the job's patience lasts",
    ),
];
