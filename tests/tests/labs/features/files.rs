//! Rows of the feature table about files and pipes.

use super::{
    AIO, CHANGED_FILES, DUMPED_AIO, Feature, GONE_PROGRAMS, GUEST_VIEW, IN_SUBMISSION, INSTALLED, Instead,
    JOBS, MACHINE_FILES, MAPPINGS, MOVED_TREES, MOVED_URINGS, NAMELESS, OBJECTS, OPEN_FILES, OTHER_URINGS,
    POSIX_LOCKS, PROC_FILES, PROGRAMS, Refused, SHARED_FOLDERS, Same, TREES, URINGS, VICTIMS, WALKERS,
    WATCHING, Yes,
};

pub const FEATURES: &[Feature] = &[
    (
        "regular files, positions, O_APPEND, directories",
        Yes(VICTIMS, "files"),
        Yes(PROGRAMS, "git"),
        "with migrate they stay open at home",
    ),
    (
        "the places of open directories: `..`, names relative to them, how far they have been read",
        Yes(VICTIMS, "files"),
        Yes(WALKERS, "open_directories_are_as_at_home"),
        "with migrate they are watched: renamed or removed at home, they are so for the program",
    ),
    (
        "files of a shared folder on the host's own mount: open, mapped, removed, locked",
        Instead("the file systems' own"),
        Yes(SHARED_FOLDERS, "open_files_names_programs_and_mutexes_go_along"),
        "home holds the locks",
    ),
    (
        "device and inode numbers of files (stat, fstat, statx, directory entries)",
        Instead("the file systems' own"),
        Yes(GUEST_VIEW, "a_file_is_the_same_file_wherever_one_looks"),
        "away, the host's files in `/dev` and `/proc` have numbers of its own, and so has `maps`",
    ),
    (
        "files unlinked, renamed or replaced, open and mapped; O_TMPFILE, removed directories",
        Yes(OBJECTS, "deleted_files"),
        Same,
        "holes kept; with another hard link it is there by that name, if it is nearby; with migrate they stay open at home",
    ),
    (
        "a removed working directory; a folder removed with all in it; removed links and device nodes that are open",
        Yes(NAMELESS, "removed_with_all_that_led_there"),
        Instead("they stay open at home; a removed working directory is refused"),
        "",
    ),
    (
        "a program whose file is deleted or replaced, or that runs from a memfd",
        Yes(GONE_PROGRAMS, "a_program_in_memory"),
        Yes(
            "tests/tests/labs/processes/new_programs.rs",
            "a_program_that_is_removed_or_replaced_moves_and_stays_itself",
        ),
        "one from a memfd stays at home; migckpt dump --with-programs has programs and libraries in the image in any case",
    ),
    (
        "a program or library that is replaced after the dump: built anew, upgraded",
        Yes(GONE_PROGRAMS, "a_program_that_was_replaced_since_the_dump"),
        Instead("does not apply"),
        "the old one has a second name beside the image, if both are on one file system; else refused by name",
    ),
    (
        "input files and libraries that were changed since the dump",
        Yes(CHANGED_FILES, "an_input"),
        Instead("does not apply"),
        "refused by name, unless --changed-files or --other-files says that it is right",
    ),
    (
        "outputs that others have written too, or replaced, since the dump",
        Yes(CHANGED_FILES, "an_output_that_others_write_too"),
        Instead("does not apply"),
        "written on at their end; an output that is written elsewhere is refused like an input",
    ),
    (
        "pipes",
        Yes(VICTIMS, "files"),
        Yes(JOBS, "sleep_and_pipes_go_on_after_a_move"),
        "migckpt: within the image, or as standard streams",
    ),
    (
        "pipes: packets, sizes, several readers and writers; FIFOs in every mode",
        Yes("checkpoint/tests/roundtrip/files/pipes.rs", "fifos_in_every_mode"),
        Same,
        "migckpt: a FIFO to a process outside is refused; with migrate FIFOs, and pipes to other processes, stay at home",
    ),
    (
        "locks: flock, open file description locks",
        Yes(OPEN_FILES, "locks_and_leases"),
        Same,
        "migckpt: taken again, or refused if somebody else has them; with migrate they stay at home. One that only a mapping holds ends",
    ),
    (
        "POSIX locks",
        Yes(OPEN_FILES, "locks_and_leases"),
        Yes(POSIX_LOCKS, "a_lock_ends_with_any_descriptor_of_its_process_and_with_no_other"),
        "with migrate, others see the end of a lock up to 20 ms after the close",
    ),
    (
        "a database that others open now and then (SQLite)",
        Instead("as POSIX locks"),
        Yes(POSIX_LOCKS, "no_update_is_lost_of_a_database_that_others_visit"),
        "away, each lock takes a round trip",
    ),
    (
        "installed programs and libraries that are upgraded while the job is away",
        Instead("does not apply"),
        Yes(INSTALLED, "a_job_keeps_its_installed_file_through_upgrades_of_both_nodes"),
        "a write in place [waits until the job is home](internals/home-files.md#installed-files)",
    ),
    (
        "leases",
        Yes(OPEN_FILES, "locks_and_leases"),
        Yes("tests/tests/labs/io/leases.rs", "a_read_lease_lasts_through_moves_and_holds_writers_up"),
        "migrate: refused with a write lease, or with `-A`",
    ),
    (
        "O_PATH descriptors",
        Yes(WATCHING, "files_of_proc_and_places"),
        Yes(WALKERS, "open_directories_are_as_at_home"),
        "migckpt: of a deleted file it is refused",
    ),
    (
        "files of /proc, but for those of the next row",
        Yes(WATCHING, "files_of_proc_and_places"),
        Refused(PROC_FILES, "a file of the process file system"),
        "of the system, and of processes in the image; those that were opened away go home",
    ),
    (
        "a process' own `mem`, `statm` and their like; `/proc/meminfo`",
        Yes(WATCHING, "files_of_proc_and_places"),
        Yes(MACHINE_FILES, "files_of_proc_that_runtimes_keep_open_go_along"),
        "a text moves to a host only at its beginning",
    ),
    (
        "other processes, mounts, devices and the network in `/proc` and `/dev`",
        Instead("the machine's own"),
        Yes(MACHINE_FILES, "a_script_gets_the_answers_of_home"),
        "home serves them, or the job [goes there](internals/machine-files.md)",
    ),
    (
        "open files and positions shared between processes",
        Yes(TREES, "a_tree_with_one_of_everything"),
        Yes(MOVED_TREES, "a_family_with_one_of_everything"),
        "with migrate they stay open at home",
    ),
    (
        "asynchronous I/O contexts (io_setup), with events that nobody has taken",
        Yes(AIO, "contexts"),
        Refused(MAPPINGS, "an asynchronous I/O context"),
        "made for as many events as before; what counts against fs.aio-max-nr is the least number of requests for that",
    ),
    (
        "asynchronous I/O requests in flight",
        Refused(DUMPED_AIO, "an asynchronous I/O context with requests in flight"),
        Refused(MAPPINGS, "an asynchronous I/O context"),
        "what ends within 200 ms is waited for (`direct_requests_under_way`)",
    ),
    (
        "a thread that io_submit lets wait (a pipe or an eventfd that is read)",
        Refused(IN_SUBMISSION, "waits in io_submit(2): a stop would end its request with EINTR"),
        Refused(MAPPINGS, "an asynchronous I/O context"),
        "",
    ),
    (
        "the io_uring by which libuv changes its epoll (Node.js, CMake)",
        Yes(URINGS, "rings_of_event_loops"),
        Yes(MOVED_URINGS, "event_loops_go_along_and_other_requests_go_home"),
        "only between kernels that lay a ring out alike. migrate: a child gets a copy of a ring that it has inherited",
    ),
    (
        "the io_uring with a kernel thread of libuv 1.45 to 1.48 (Julia)",
        Yes(URINGS, "the_thread_of_a_ring_has_the_rights_of_its_process"),
        Yes(MOVED_URINGS, "rings_with_a_thread_go_along_until_they_are_used"),
        "until its first request",
    ),
    (
        "any other io_uring",
        Refused(OTHER_URINGS, "that does more than change an epoll"),
        Refused(OTHER_URINGS, "that does more than change an epoll"),
        "",
    ),
];
