//! Rows of the feature table about memory.

use super::{
    Feature, HUGE_PAGES, Instead, JOBS, LIMITS, MAPPED_FILES, MAPPINGS, MOVED, MOVED_MEMORY, OBJECTS,
    PROGRAMS, Refused, SHARED_MEMORY, Same, TRAITS, TREES_MEMORY, VICTIMS, Yes,
};

pub const FEATURES: &[Feature] = &[
    (
        "heap, stack, private anonymous memory",
        Yes(VICTIMS, "memory"),
        Yes(JOBS, "a_gibibyte_goes_out_and_comes_back"),
        "",
    ),
    (
        "shared anonymous memory within the process",
        Yes(VICTIMS, "memory"),
        Yes(MOVED, "victims_check_themselves_after_all_ways"),
        "",
    ),
    (
        "anonymous memory shared by processes of a tree",
        Yes(OBJECTS, "memory_shared_by_a_tree"),
        Yes(MOVED_MEMORY, "memory_shared_by_a_subtree_stays_one"),
        "with a process outside the tree it is refused",
    ),
    ("private file mappings with copied pages", Yes(VICTIMS, "memory"), Yes(PROGRAMS, "rustc"), ""),
    (
        "guard pages, PROT_NONE, advice, names",
        Yes(VICTIMS, "memory"),
        Yes(MOVED, "victims_check_themselves_after_all_ways"),
        "",
    ),
    (
        "shared writable file mappings",
        Yes(OBJECTS, "files_mapped_shared"),
        Yes(MAPPED_FILES, "files_mapped_shared_by_a_subtree_stay_one"),
        "with migrate they stay home's files; a lost host loses what was not written back, as in a loss of power",
    ),
    (
        "shared file mappings that others can write, and writable ones that others have open",
        Yes(OBJECTS, "files_mapped_shared"),
        Refused("checkpoint/src/inspect/memory/mapped_files.rs", "a file mapped"),
        "a process that opens the file later [pauses the job or brings it home](internals/mapped-files.md)",
    ),
    (
        "POSIX semaphores (sem_open) that others have too",
        Instead("treated like any other mapped file"),
        Yes("tests/tests/labs/memory/semaphores.rs", "each_function_and_instruction_acts_as_at_home"),
        "migrate: they stay at home; not with `-A`",
    ),
    (
        "memfd: seals, modes, holes, descriptors and mappings",
        Yes(OBJECTS, "memfds"),
        Yes(MOVED_MEMORY, "memory_shared_by_a_users_subtree_stays_one"),
        "for `migrate`, of huge pages or with locks: refused",
    ),
    (
        "System V shared memory",
        Yes(OBJECTS, "system_v_segments"),
        Yes("tests/tests/labs/memory/segments.rs", "private_segments_go_with_their_family"),
        "migckpt: a segment that is there still keeps what its other users wrote. migrate: refused if it has users outside of the tree, or a key and other users may write to it. The balancer moves no segment with a key",
    ),
    (
        "explicit huge pages (hugetlb): private, shared, memfds, System V segments; of 2 MiB and 1 GiB",
        Yes(HUGE_PAGES, "huge_pages"),
        Refused(MAPPINGS, "explicit huge pages (hugetlb)"),
        "copy-on-write stays (`huge_pages_of_a_family`); too few free ones are an error (`too_few_huge_pages`); \
         transparent huge pages and their advice are carried by both (`huge_pages_stay_huge`), but pages that come late (post-copy) are small",
    ),
    (
        "files of a mounted hugetlbfs",
        Refused(MAPPINGS, "a file of huge pages (hugetlbfs)"),
        Refused(MAPPINGS, "explicit huge pages (hugetlb)"),
        "",
    ),
    ("terabytes reserved, of which little is there", Yes(SHARED_MEMORY, "sparse_terabytes"), Same, ""),
    (
        "an address sanitizer's shadow memory",
        Yes(PROGRAMS, "lua_sanitized"),
        Yes(PROGRAMS, "lua_sanitized"),
        "",
    ),
    (
        "stacks that grow by themselves (MAP_GROWSDOWN), and the gap below them",
        Yes(VICTIMS, "stacks_that_grow"),
        Yes(MOVED, "victims_check_themselves_after_all_ways"),
        "",
    ),
    (
        "memory that may be dropped (MAP_DROPPABLE), advice on shared memory",
        Yes(SHARED_MEMORY, "droppable_and_advised"),
        Same,
        "",
    ),
    (
        "sealed memory (mseal)",
        Yes(SHARED_MEMORY, "sealed"),
        Refused(MAPPINGS, "sealed (mseal): it could not be given back"),
        "",
    ),
    (
        "protection keys, execute-only memory",
        Yes(VICTIMS, "protection_keys"),
        Yes(MOVED, "protection_keys_go_along"),
        "in a family too (`protection_keys_of_a_family`); a CPU without them refuses what uses them",
    ),
    (
        "mlockall of what is to come, PR_SET_MEMORY_MERGE, PR_SET_THP_DISABLE, memory policies (mbind, set_mempolicy)",
        Yes(VICTIMS, "settings"),
        Same,
        "a NUMA node that is not there is not asked for; a process from home has its old set_mempolicy again when it returns",
    ),
    (
        "no memory both written and executed (PR_SET_MDWE)",
        Yes(VICTIMS, "settings"),
        Refused(TRAITS, "it forbids itself memory that becomes executable (PR_SET_MDWE)"),
        "",
    ),
    (
        "limits of address space or data that leave less than 136 KiB, and 256 bytes a thread",
        Refused(LIMITS, "are needed in it while it is saved"),
        Refused(LIMITS, "are needed in it while it is saved"),
        "only where the hard limit leaves no more, and it may not be raised (CAP_SYS_RESOURCE)",
    ),
    (
        "the program's own userfaultfd",
        Refused(MAPPINGS, "registered with the program's own userfaultfd"),
        Refused(MAPPINGS, "registered with the program's own userfaultfd"),
        "",
    ),
    (
        "memory shared copy-on-write between parent and child",
        Yes(TREES_MEMORY, "copy_on_write_stays_shared"),
        Instead("carried, each with a copy of its own"),
        "in the image once",
    ),
];
