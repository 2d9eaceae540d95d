//! The table of features, `docs/features.md`. Each line names the test that proves a feature, or the words with which
//! it is refused. If a test is gone, or the words have changed, this test fails.
//!
//! ```sh
//! UPDATE_FEATURES=1 tests/run features::     # writes the table
//! ```

mod commands;
mod files;
mod kernel_objects;
mod memory;
mod processes;
mod promises;
mod signals_and_time;
mod sockets;
mod terminals;
mod threads;

use std::fs;
use std::path::{Path, PathBuf};

/// The support for a feature in one of the two commands.
enum Cell {
    /// The feature is carried, as this test proves: file, function.
    Yes(&'static str, &'static str),
    /// The feature is carried by the same code as with the other command, without a test of its own.
    Same,
    /// The feature is refused in these words: file, words.
    Refused(&'static str, &'static str),
    /// Another behaviour, in words.
    Instead(&'static str),
}
use Cell::{Instead, Refused, Same, Yes};

const VICTIMS: &str = "checkpoint/tests/roundtrip/victims.rs";
const SHARED_MEMORY: &str = "checkpoint/tests/roundtrip/memory/shared_memory.rs";
const HUGE_PAGES: &str = "checkpoint/tests/roundtrip/memory/huge_pages.rs";
const AIO: &str = "checkpoint/tests/roundtrip/memory/aio.rs";
const DUMPED_AIO: &str = "checkpoint/src/dump/memory/aio.rs";
const IN_SUBMISSION: &str = "checkpoint/src/inspect/processes/aio.rs";
const VDSO: &str = "checkpoint/tests/roundtrip/memory/vdso.rs";
const CLOCKS: &str = "checkpoint/tests/roundtrip/clocks.rs";
const WAITS: &str = "checkpoint/tests/roundtrip/waits.rs";
const TERMINALS: &str = "checkpoint/tests/roundtrip/files/terminals.rs";
const SOCKETS: &str = "checkpoint/tests/roundtrip/sockets/mod.rs";
const CLIENTS: &str = "tests/tests/labs/sockets/clients.rs";
const DESCRIBE: &str = "checkpoint/src/inspect/sockets/describe.rs";
const OTHERS: &str = "checkpoint/tests/roundtrip/sockets/outside_peers.rs";
const INET: &str = "checkpoint/tests/roundtrip/sockets/inet.rs";
const INTERNET: &str = "checkpoint/src/inspect/sockets/internet.rs";
const TREES: &str = "checkpoint/tests/roundtrip/trees/mod.rs";
const TREES_MEMORY: &str = "checkpoint/tests/roundtrip/trees/common_pages.rs";
const SHARES: &str = "checkpoint/tests/roundtrip/trees/shares.rs";
const TREES_EDGES: &str = "checkpoint/tests/roundtrip/trees/edges.rs";
const OPEN_FILES: &str = "checkpoint/tests/roundtrip/files/open_files.rs";
const WATCHING: &str = "checkpoint/tests/roundtrip/files/watching.rs";
const OUR_REFUSALS: &str = "checkpoint/tests/roundtrip/refusals.rs";
const NAMELESS: &str = "checkpoint/tests/roundtrip/files/nameless.rs";
const GONE_PROGRAMS: &str = "checkpoint/tests/roundtrip/files/gone_programs.rs";
const CHANGED_FILES: &str = "checkpoint/tests/roundtrip/files/changed_files.rs";
const ORDINARY_USER: &str = "checkpoint/tests/roundtrip/ordinary_user.rs";
const OBJECTS: &str = "checkpoint/tests/roundtrip/memory/objects.rs";
const OTHER_CPUS: &str = "checkpoint/tests/roundtrip/other_cpus.rs";
const TRANSFERS: &str = "tests/tests/labs/io/transfers.rs";
const GUEST_VIEW: &str = "tests/tests/labs/identity/guest_view.rs";
const SERVERS: &str = "tests/tests/labs/workloads/servers.rs";
const JOBS: &str = "tests/tests/labs/cluster/jobs.rs";
const MOVED_TREES: &str = "tests/tests/labs/processes/trees.rs";
const MOVED_MEMORY: &str = "tests/tests/labs/memory/shared_memory.rs";
const MACHINE_FILES: &str = "tests/tests/labs/identity/machine_files.rs";
const PROC_FILES: &str = "checkpoint/src/inspect/descriptors/proc_files.rs";
const MAPPED_FILES: &str = "tests/tests/labs/memory/mapped_files.rs";
const PROGRAMS: &str = "tests/programs/list.rs";
const MOVED: &str = "tests/tests/labs/workloads/victims.rs";
const RIGHTS: &str = "tests/tests/labs/identity/rights.rs";
const CONTAINER_IMAGES: &str = "tests/tests/labs/identity/container_images.rs";
const CONTAINERS: &str = "tests/tests/labs/identity/containers.rs";
const SANDBOXES: &str = "tests/tests/labs/identity/sandboxes.rs";
const URINGS: &str = "checkpoint/tests/roundtrip/files/urings.rs";
const MOVED_URINGS: &str = "tests/tests/labs/io/urings.rs";
const OTHER_URINGS: &str = "checkpoint/src/inspect/descriptors/urings.rs";
const SHARED_FOLDERS: &str = "tests/tests/labs/files/shared_folders.rs";
const WALKERS: &str = "tests/tests/labs/files/walkers.rs";
const TERMINAL: &str = "tests/tests/labs/io/terminal.rs";
const FILES: &str = "checkpoint/src/inspect/descriptors/files.rs";
const CPU_TIME: &str = "tests/tests/labs/identity/cpu_time.rs";
const GROUP_SIGNALS: &str = "tests/tests/labs/processes/group_signals.rs";
const LEADERS: &str = "tests/tests/labs/processes/leaders.rs";
const LOCAL_CHILDREN: &str = "tests/tests/labs/processes/local_children.rs";
const INSTALLED: &str = "tests/tests/labs/files/installed_files.rs";
const POSIX_LOCKS: &str = "tests/tests/labs/io/posix_locks.rs";
const HOME_SOCKETS: &str = "tests/tests/labs/sockets/home_sockets.rs";
const IPC: &str = "tests/tests/labs/io/ipc.rs";
const LOOPBACK: &str = "tests/tests/labs/sockets/loopback.rs";
const MAPPINGS: &str = "checkpoint/src/inspect/memory/mappings.rs";
const TRAITS: &str = "checkpoint/src/inspect/processes/process_settings.rs";
const INSTALL: &str = "checkpoint/src/tracee/install.rs";
const TREE: &str = "checkpoint/src/inspect/processes/tree.rs";
const LIMITS: &str = "checkpoint/src/inspect/processes/limits.rs";

/// A row of the table: feature, `migckpt`, `migrate`, note.
type Feature = (&'static str, Cell, Cell, &'static str);

/// The sections of the page, with their rows.
const SECTIONS: &[(&str, &[Feature])] = &[
    ("Memory", memory::FEATURES),
    ("Threads, registers and settings", threads::FEATURES),
    ("Signals and time", signals_and_time::FEATURES),
    ("Files and pipes", files::FEATURES),
    ("Processes", processes::FEATURES),
    ("Terminals", terminals::FEATURES),
    ("Sockets", sockets::FEATURES),
    ("Events, watches and queues", kernel_objects::FEATURES),
    ("The commands themselves", commands::FEATURES),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_path_buf()
}

fn source(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn text(cell: &Cell) -> String {
    match cell {
        Yes(file, test) => {
            assert!(source(file).contains(&format!("fn {test}()")), "there is no test {test} in {file}");
            format!("yes (`{test}`)")
        }
        Same => "yes, the same code".into(),
        Refused(file, words) => {
            assert!(source(file).contains(words), "nothing is refused with \"{words}\" in {file}");
            format!("refused: {}", words.trim().trim_end_matches(','))
        }
        Instead(what) => (*what).to_string(),
    }
}

#[test]
fn the_table_tells_the_truth() {
    let mut table = "# Features\n\nMade by `tests/tests/labs/features.rs`, which fails if a test named here is gone or a refusal's words \
        have changed.\n\"The same code\": carried by what the other command's test proves; no test of its own.\n"
        .to_string();
    for (title, features) in SECTIONS {
        table.push_str(&format!(
            "\n## {title}\n\n| feature | `migckpt` | `migrate` | note |\n|---|---|---|---|\n"
        ));
        for (feature, saved, moved, note) in *features {
            table.push_str(&format!("| {feature} | {} | {} | {note} |\n", text(saved), text(moved)));
        }
    }
    for (title, promises) in promises::SECTIONS {
        table.push_str(&format!("\n## {title}\n\n| promise | test |\n|---|---|\n"));
        for (promise, file, test) in *promises {
            assert!(
                source(file).contains(&format!("#[test]\nfn {test}()")),
                "{test} in {file} is gone, or is ignored"
            );
            table.push_str(&format!("| {promise} | `{test}` |\n"));
        }
    }
    let path = root().join("docs/features.md");
    if std::env::var_os("UPDATE_FEATURES").is_some() {
        fs::write(&path, &table).expect("written");
    }
    assert!(
        fs::read_to_string(&path).unwrap_or_default() == table,
        "docs/features.md is not what the tests say; UPDATE_FEATURES=1 writes it"
    );
}
