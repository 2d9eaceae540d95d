//! Rows of the feature table about threads, registers and settings.

use super::{
    CONTAINERS, Feature, INSTALL, Instead, MOVED, OTHER_CPUS, PROGRAMS, RIGHTS, Refused, SANDBOXES, SHARES,
    Same, TRAITS, TREE, VDSO, VICTIMS, Yes,
};

pub const FEATURES: &[Feature] = &[
    (
        "personality of each thread, PR_SET_TSC, cpuid faulting, speculation control, PR_MCE_KILL, PR_SET_IO_FLUSHER",
        Yes(VICTIMS, "settings"),
        Same,
        "",
    ),
    (
        "control groups, login UID, nice value of the session (autogroup)",
        Instead(
            "entered where they are allowed, exist and free it from no limit; else those of the command that restores",
        ),
        Instead("those of the node that it runs on"),
        "the [limits](containers.md#limits-of-control-groups) of its own groups move with it",
    ),
    (
        "a local descriptor table (modify_ldt)",
        Refused(TRAITS, "it has a local descriptor table (modify_ldt), which is not carried"),
        Refused(TRAITS, "it has a local descriptor table (modify_ldt), which is not carried"),
        "",
    ),
    (
        "process and thread keyrings",
        Refused(TRAITS, "it has keys of its own (a process or thread keyring), which are not carried"),
        Refused(TRAITS, "it has keys of its own (a process or thread keyring), which are not carried"),
        "the session keyring is that of the command that restores",
    ),
    (
        "system calls that a program handles itself (PR_SET_SYSCALL_USER_DISPATCH)",
        Refused(INSTALL, "it handles its own system calls (PR_SET_SYSCALL_USER_DISPATCH)"),
        Refused(INSTALL, "it handles its own system calls (PR_SET_SYSCALL_USER_DISPATCH)"),
        "",
    ),
    (
        "AMX tiles in use",
        Refused(TRAITS, "it has something in AMX tiles, which is not carried"),
        Refused(TRAITS, "it has something in AMX tiles, which is not carried"),
        "the permission to use them is asked for again",
    ),
    ("threads, their names and TIDs", Yes(VICTIMS, "threads"), Yes(PROGRAMS, "java"), ""),
    (
        "registers: general, x87, SSE, AVX, AVX-512",
        Yes(VICTIMS, "threads"),
        Yes(MOVED, "victims_check_themselves_after_all_ways"),
        "laid out anew for a CPU that has it elsewhere; what is in use and missing there is named",
    ),
    (
        "registrations of membarrier(2)",
        Yes(VICTIMS, "registrations_for_barriers"),
        Yes(MOVED, "victims_check_themselves_after_all_ways"),
        "on kernels before 6.3 without those for the global expedited barrier",
    ),
    ("rseq, robust mutexes, futexes with waiters", Yes(VICTIMS, "threads"), Yes(PROGRAMS, "java"), ""),
    (
        "locks in memory that processes share, with waiters: plain, with priority inheritance, robust; conditions",
        Yes(VICTIMS, "locks_shared_by_processes"),
        Yes(MOVED, "victims_check_themselves_after_all_ways"),
        "",
    ),
    (
        "of each thread: policy (real time and deadline too), nice value, CPUs, I/O priority, timer slack",
        Yes(VICTIMS, "schedules_of_threads"),
        Same,
        "a guest may use all CPUs of its node; clamps of utilisation are not carried",
    ),
    (
        "threads with credentials of their own",
        Yes(VICTIMS, "credentials_of_threads"),
        Refused(TREE, "has other credentials than the process"),
        "",
    ),
    (
        "processes of several users in one job",
        Same,
        Yes(RIGHTS, "home_allows_a_guest_what_it_would_allow_the_process"),
        "migrate [refuses](internals/rights.md#jobs-that-stay-at-home) running set-user-ID programs, and one user with different groups or capabilities",
    ),
    (
        "seccomp filters, of threads too; strict mode",
        Yes(VICTIMS, "seccomp_filters"),
        Yes(CONTAINERS, "seccomp_filters_hold_wherever_the_job_is"),
        "one that asks a supervisor is a blocker; migrate refuses [some more](containers.md#what-stays-at-home)",
    ),
    (
        "a Landlock sandbox (`xz` since 5.6)",
        Instead("restored without it"),
        Yes(SANDBOXES, "a_sandbox_holds_wherever_the_job_is"),
        "its rules cannot be read. A guest goes home for each call that they might refuse",
    ),
    (
        "the vDSO of a kernel of another build",
        Yes(VDSO, "an_image_of_another_kernel"),
        Yes(VDSO, "a_guest_of_another_kernel_goes_home"),
        "a copy of the old one leads to this kernel's; refused: a thread that stood in it",
    ),
    (
        "a CPU that lacks what the program was told of (cpuid, AT_HWCAP2)",
        Yes(OTHER_CPUS, "a_cpu_that_lacks_instructions"),
        Same,
        "refused, by the features' names; `--other-cpu` restores it nevertheless; the way home is always open",
    ),
    (
        "threads with a directory and umask of their own (unshare)",
        Yes(SHARES, "threads_with_directories_of_their_own"),
        Refused(TREE, "has a working directory of its own (unshare)"),
        "",
    ),
    (
        "threads with a descriptor table of their own (unshare)",
        Refused(TREE, "has a descriptor table of its own (unshare)"),
        Refused(TREE, "has a descriptor table of its own (unshare)"),
        "",
    ),
    (
        "threads in a namespace of their own (unshare, setns)",
        Refused(TREE, "has left the {name} namespace of its process"),
        Refused(TREE, "has left the {name} namespace of its process"),
        "",
    ),
];
