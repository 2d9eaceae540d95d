//! Rows of the feature table about terminals.

use super::{Feature, Instead, OUR_REFUSALS, Refused, SERVERS, Same, TERMINAL, TERMINALS, Yes};

pub const FEATURES: &[Feature] = &[
    (
        "the terminal",
        Instead("that of the command that restores"),
        Yes(TERMINAL, "keys_typed_reach_the_job"),
        "",
    ),
    (
        "a terminal whose window was closed; a job that has turned away from its terminal",
        Yes(TERMINALS, "terminals_that_were_left"),
        Same,
        "",
    ),
    (
        "a pseudo-terminal of others beside the standard streams",
        Refused(
            "checkpoint/src/inspect/descriptors/terminals.rs",
            "whose other side belongs to another process",
        ),
        Yes(TERMINAL, "keys_typed_reach_the_job"),
        "serial ports and consoles are opened again by their names, with their modes",
    ),
    (
        "Ctrl-C, Ctrl-Z, fg",
        Yes(OUR_REFUSALS, "a_stopped_process_stays_stopped"),
        Yes(TERMINAL, "ctrl_z_stops_and_fg_continues"),
        "",
    ),
    (
        "pseudo-terminals with both sides in the tree: modes, size, what waits, packet mode",
        Yes(TERMINALS, "a_pair_with_all_that_waits_in_it"),
        Yes(SERVERS, "a_shell_on_a_terminal_of_the_job_goes_along"),
        "migckpt: under the same number, or not at all. migrate: both sides stay open at home",
    ),
    (
        "a session on such a terminal: controlling terminal, foreground group, /dev/tty",
        Yes(TERMINALS, "a_session_with_a_job_in_the_foreground"),
        Yes(SERVERS, "a_shell_on_a_terminal_of_the_job_goes_along"),
        "migrate: the job goes home to open that `/dev/tty`; not with `-A`",
    ),
    (
        "script(1) around a shell with job control",
        Yes(TERMINALS, "a_shell_inside_script"),
        Instead("the terminal stays open at home"),
        "",
    ),
    (
        "tmux: server, client, shells",
        Yes(TERMINALS, "tmux_with_client_and_shells"),
        Instead("the terminal stays open at home"),
        "",
    ),
    (
        "a pseudo-terminal that others have too",
        Refused("checkpoint/src/inspect/descriptors/terminals.rs", "which process {pid} ({comm}) has too"),
        Instead("the terminal stays open at home"),
        "",
    ),
];
