//! Rows of the feature table about events, watches and queues.

use super::{
    FILES, Feature, IPC, Instead, LOOPBACK, OPEN_FILES, PROGRAMS, Refused, SERVERS, Same, VICTIMS, WATCHING,
    Yes,
};

pub const FEATURES: &[Feature] = &[
    ("eventfd, epoll (nested too), signalfd", Yes(VICTIMS, "files"), Yes(PROGRAMS, "node"), ""),
    (
        "epoll: edge-triggered, one-shot, exclusive; on everything",
        Yes(WATCHING, "epolls_of_every_kind"),
        Same,
        "where something else of it was ready, an edge may be told once more",
    ),
    (
        "one epoll in several processes",
        Yes(WATCHING, "an_epoll_of_two_processes"),
        Yes(LOOPBACK, "an_epoll_that_a_child_has_inherited_stays_one"),
        "",
    ),
    (
        "epoll: a target closed under its number",
        Yes(WATCHING, "an_epoll_of_two_processes"),
        Yes("tests/tests/labs/io/epolls.rs", "targets_that_were_closed_under_their_numbers_go_along"),
        "a process of the job must still have the file",
    ),
    (
        "O_ASYNC, F_SETOWN, F_SETSIG",
        Yes(OPEN_FILES, "owners_are_signalled"),
        Yes(SERVERS, "signal_driven_channels_go_along"),
        "migrate: of pipes and pairs of Unix sockets within the job, whose owner moves too",
    ),
    (
        "inotify",
        Yes(WATCHING, "inotify"),
        Yes(LOOPBACK, "watched_files_are_watched_from_away"),
        "removed files too, if they are still open (`removed_files_are_watched_on`); migckpt: refused with unread events; with migrate it stays at home",
    ),
    (
        "pidfds",
        Yes(WATCHING, "pidfds"),
        Yes(LOOPBACK, "pidfds_are_made_and_go_along"),
        "of processes in the image, and of those that have ended",
    ),
    (
        "fanotify and the like",
        Refused(FILES, "a kernel object of type"),
        Refused(FILES, "a kernel object of type"),
        "",
    ),
    (
        "System V semaphores, message queues",
        Instead("stay in the kernel, as files stay on the disk"),
        Yes(IPC, "semaphores_and_queues_answer_as_at_home"),
        "migrate: they stay at home, and are used from away. migckpt: what is to be undone at the end (SEM_UNDO) no interface of the kernel tells: it is undone when the image has been made",
    ),
    (
        "POSIX message queues",
        Refused("checkpoint/src/image/files.rs", "a POSIX message queue"),
        Yes("tests/tests/labs/io/queues.rs", "posix_queues_answer_as_at_home"),
        "migrate: they stay at home, and are used from away",
    ),
];
