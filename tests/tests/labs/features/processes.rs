//! Rows of the feature table about processes.

use super::{
    CONTAINER_IMAGES, CONTAINERS, Feature, GUEST_VIEW, Instead, JOBS, LEADERS, MOVED_TREES, OPEN_FILES,
    ORDINARY_USER, PROGRAMS, Refused, SHARES, TREE, TREES, TREES_EDGES, VICTIMS, Yes,
};

pub const FEATURES: &[Feature] = &[
    (
        "its parent, process group and session, as it asks for them itself",
        Instead("who restores it is its parent"),
        Yes(GUEST_VIEW, "who_it_is_cannot_be_interrupted"),
        "",
    ),
    (
        "an ordinary user's own processes",
        Yes(ORDINARY_USER, "an_ordinary_user"),
        Instead("moved by the daemon"),
        "migckpt: restored in a user and PID namespace; refused by dump where the kernel allows none",
    ),
    (
        "credentials, capabilities, limits, umask, directory",
        Yes(VICTIMS, "identity"),
        Yes(JOBS, "ends_are_reported_as_they_are_after_a_move"),
        "a guest has at most the capabilities that a user needs",
    ),
    (
        "processes that share memory, descriptors, directory, signal actions (clone)",
        Yes(SHARES, "processes_that_share"),
        Refused(TREE, "it shares {} with"),
        "with a process outside the tree it is refused, and where neither parent nor sibling shares it",
    ),
    ("32-bit programs", Refused(TREE, "it is a 32-bit program"), Refused(TREE, "it is a 32-bit program"), ""),
    (
        "containers",
        Yes(CONTAINER_IMAGES, "a_container_of_bubblewrap_is_saved_and_restored"),
        Yes(CONTAINERS, "a_container_of_bubblewrap_moves"),
        "see [containers](containers.md)",
    ),
    (
        "another root (chroot)",
        Yes(OPEN_FILES, "another_root"),
        Refused(TREE, "its root is {} (chroot)"),
        "migckpt: not beside Unix sockets with names in the file system, nor one that processes share (CLONE_FS)",
    ),
    (
        "children, PIDs of a whole tree",
        Yes(TREES, "a_tree_with_one_of_everything"),
        Yes(MOVED_TREES, "children_that_compute_go_out_and_come_home"),
        "migckpt dump --tree; migrate moves a process with its descendants",
    ),
    (
        "sessions, process groups",
        Yes(TREES, "a_tree_with_one_of_everything"),
        Yes(LEADERS, "groups_and_sessions_come_home_without_their_leaders"),
        "one whose leader is gone is made by a temporary process with its number",
    ),
    (
        "stopped and ended children",
        Yes(TREES, "a_tree_with_one_of_everything"),
        Yes(MOVED_TREES, "a_family_with_one_of_everything"),
        "",
    ),
    (
        "stops of children that their parent has heard of, or not yet",
        Yes("checkpoint/tests/roundtrip/trees/reports.rs", "stops_that_are_told_and_untold"),
        Yes(
            "tests/tests/labs/processes/ways_home.rs",
            "a_parent_hears_of_each_stop_and_end_of_its_children_once_wherever_it_goes",
        ),
        "",
    ),
    (
        "a leader that has ended before the other threads (pthread_exit)",
        Yes(SHARES, "a_leader_that_has_ended"),
        Refused(TREE, "has ended, and the others run on"),
        "",
    ),
    (
        "vfork in progress",
        Yes(TREES_EDGES, "a_vfork_is_waited_for"),
        Refused(TREE, "is in vfork(2), until its child runs another program or ends"),
        "its child has two seconds to run another program; then it is refused by the same words",
    ),
    (
        "shells with pipelines and jobs, make -j4",
        Yes(TREES, "make_with_four_jobs"),
        Yes(PROGRAMS, "make"),
        "",
    ),
];
