//! The commands of Slurm and Grid Engine, and steps. Each transcript in `programs/queue/shims` has commands and their answers.

use super::cluster;
use std::path::Path;
use systest::lab::Lab;
use systest::pty::Terminal;

#[track_caller]
fn replay(transcript: &str) {
    require_labs!();
    let lab = cluster(&[]);
    replay_as(&lab, &lab.user(), transcript);
}

#[track_caller]
fn replay_as(lab: &Lab, user: &str, transcript: &str) {
    lab.put("replay.sh", include_str!("../../../programs/queue/shims/replay.sh"));
    lab.put("sum.c", include_str!("../../../programs/queue/shims/sum.c"));
    lab.put("transcript", transcript);
    let now = lab.sh_as(user, "node1", "bash /srv/replay.sh /srv/transcript").ok();
    for (now, wanted) in now.split("\n$ ").zip(transcript.split("\n$ ")) {
        assert!(now == wanted, "it answers\n{now}\ninstead of\n{wanted}");
    }
    assert_eq!(now.len(), transcript.len());
}

#[test]
fn slurms_commands_answer_as_slurm_does() {
    replay(include_str!("../../../programs/queue/shims/slurm.txt"));
}

#[test]
fn slurms_records_and_variables_have_all_fields() {
    require_labs!();
    replay_as(&cluster(&[]), "root", include_str!("../../../programs/queue/shims/records.txt"));
}

#[test]
fn grid_engines_commands_answer_as_grid_engine_does() {
    replay(include_str!("../../../programs/queue/shims/grid-engine.txt"));
}

#[test]
fn scripts_run_as_users_save_them() {
    replay(include_str!("../../../programs/queue/shims/scripts.txt"));
}

#[test]
fn steps_carry_streams_signals_and_statuses() {
    require_labs!();
    // A step of a cancelled job needs a moment to note its end.
    let lab = cluster(&["queue.kill_wait=30s"]);
    replay_as(&lab, &lab.user(), include_str!("../../../programs/queue/shims/steps.txt"));
}

#[test]
fn mpiexec_starts_its_ranks_on_the_nodes_of_its_job() {
    require_labs!();
    if !["/usr/bin/mpicc.openmpi", "/usr/bin/mpicc.mpich"].iter().all(|path| Path::new(path).exists()) {
        return skips::skip_this("Open MPI or MPICH is not installed; tests/setup installs them");
    }
    replay(include_str!("../../../programs/queue/shims/mpi.txt"));
}

#[test]
fn a_lone_rank_has_the_terminal() {
    require_labs!();
    let lab = cluster(&[]);
    let script = r#"cd /data; stty rows 30 cols 90; before=$(stty -g)
        (until [ -e resize ]; do sleep .05; done; stty cols 70 </dev/tty) &
        PS1='ready> ' mosq run --on node2 sh -i; echo "status $?"; [ "$before" = "$(stty -g)" ] && echo restored"#;
    let mut terminal = Terminal::run(&lab.command("node1", script));
    terminal.expect("ready> ");
    terminal.press("echo $(hostname) $(stty size)\n");
    terminal.expect("node2 30 90");
    terminal.press("touch resize; until stty size | grep 70; do sleep .05; done; sh -c 'echo sle$0; exec sleep 300' eps\n");
    terminal.expect("sleeps");
    terminal.press("\x03");
    terminal.expect("ready> ");
    terminal.press("exit 6\n");
    terminal.expect("status 6");
    terminal.expect("restored");
}
