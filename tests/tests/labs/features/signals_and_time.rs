//! Rows of the feature table about signals and time.

use super::{
    CLOCKS, CPU_TIME, Feature, GROUP_SIGNALS, GUEST_VIEW, Instead, JOBS, MOVED, Refused, Same, TRANSFERS,
    VICTIMS, WAITS, Yes,
};

pub const FEATURES: &[Feature] = &[
    (
        "signal actions, masks, pending signals with siginfo",
        Yes(VICTIMS, "signals"),
        Yes(JOBS, "signals_sent_at_home_reach_the_job_away"),
        "",
    ),
    (
        "a handler on an alternate stack",
        Yes(VICTIMS, "a_handler_on_an_alternate_stack"),
        Yes(MOVED, "victims_check_themselves_after_all_ways"),
        "",
    ),
    (
        "signals to a process group",
        Instead("nothing to carry"),
        Yes(GROUP_SIGNALS, "a_signal_to_the_group_reaches_each_process_once_and_others_reach_one"),
        "children that were just born away get them too",
    ),
    (
        "signals to single threads",
        Yes(VICTIMS, "signals"),
        Yes(JOBS, "a_signal_to_a_single_thread_reaches_it_away"),
        "",
    ),
    (
        "CLOCK_MONOTONIC and CLOCK_BOOTTIME, after any time and on other machines",
        Yes(CLOCKS, "clocks_go_on_after_a_reboot"),
        Yes("migd/tests/guest_sandbox.rs", "a_process_lives_in_its_sandbox_as_at_home"),
        "by a time namespace; without CAP_SYS_ADMIN migckpt says by how much they jump, and lets none go back",
    ),
    (
        "processes in a time namespace",
        Yes(CLOCKS, "clocks_go_on"),
        Same,
        "refused: a family with more than one (other clocks)",
    ),
    ("interval timers, POSIX timers, timerfd", Yes(VICTIMS, "timers"), Same, ""),
    (
        "timers set to a time: of day, of a clock that goes on, told when the clock is set; alarms",
        Yes(VICTIMS, "timers_and_their_clocks"),
        Same,
        "a POSIX timer that wakes the machine takes a real-time clock there too",
    ),
    (
        "POSIX timers: overruns, signals not taken yet, ids with gaps, CPU time of threads, SIGEV_THREAD",
        Yes(VICTIMS, "timers_and_their_clocks"),
        Same,
        "overruns not of timers on CPU time or behind a pending signal, and on CLOCK_REALTIME only if set to a time of day",
    ),
    (
        "POSIX timers on the CPU time of another process",
        Refused(
            "checkpoint/src/inspect/descriptors/timers.rs",
            "a timer of it counts the CPU time of process",
        ),
        Refused(
            "checkpoint/src/inspect/descriptors/timers.rs",
            "a timer of it counts the CPU time of process",
        ),
        "carried with that process",
    ),
    (
        "interrupted system calls, with what is left of their time-outs",
        Yes(VICTIMS, "interrupted_calls"),
        Yes(JOBS, "sleep_and_pipes_go_on_after_a_move"),
        "time-outs of sockets (SO_RCVTIMEO) begin anew",
    ),
    (
        "waits until a time of every clock; for locks (flock, F_OFD_SETLKW); futex_waitv",
        Yes(VICTIMS, "waits_until_a_time_and_for_locks"),
        Same,
        "sleeps until a time of a clock of CPU time wait longer: the kernel counts anew; migrate refuses locks",
    ),
    (
        "large reads and writes that are half done",
        Yes(TRANSFERS, "an_image_has_the_rest_of_a_transfer"),
        Yes(TRANSFERS, "no_move_shortens_a_transfer"),
        "the call [returns all bytes](internals/system-calls.md#transfers-that-a-freeze-meets)",
    ),
    (
        "handlers that interrupt them, SA_RESTART or not",
        Yes(WAITS, "handlers_in_interrupted_calls"),
        Same,
        "",
    ),
    (
        "clocks of CPU time (clock, clock_gettime)",
        Yes(CLOCKS, "clocks_of_cpu_time_go_on"),
        Yes(GUEST_VIEW, "cpu_time_never_goes_back"),
        "of up to 24 threads",
    ),
    (
        "times, getrusage, a shell's time",
        Instead("begin anew"),
        Yes(CPU_TIME, "a_shells_time_and_the_daemon_have_the_time_of_all_nodes"),
        "in programs that are linked dynamically with glibc; wait4 and /proc/PID/stat tell the present node's part",
    ),
    (
        "ulimit -t",
        Instead("counts anew"),
        Yes(CPU_TIME, "ulimit_counts_the_time_of_all_nodes_away_and_at_home"),
        "up to a second late",
    ),
];
