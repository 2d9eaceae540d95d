//! Tests Ctrl-C and Ctrl-Z at a terminal, at home and after a move: they must work as without mosrun.

use std::process::Command;
use systest::build::program;
use systest::lab::{Lab, wait_until};
use systest::pty::{INTERRUPT, SUSPEND, Terminal};

/// A user who has logged in on node 1.
pub fn login(lab: &Lab) -> Terminal {
    // These signals may be ignored if the tests were started in the background, and a shell would pass that on.
    let mut command = Command::new("env");
    command.arg("--default-signal=HUP,INT,QUIT").arg(program("moslab"));
    command.args(["exec", "--name", lab.name(), "node1", "--", "bash", "--norc", "--noprofile", "-i"]);
    let mut terminal = Terminal::run(&command);
    // The quotes distinguish the prompt from the echo of the line that sets it.
    terminal.press("PS1='rea''dy> '\r");
    terminal.expect("ready> ");
    terminal
}

/// Runs a test with the job at home, and then with the job on node 2.
fn in_both_places(test: impl Fn(&Lab, &mut Terminal, Option<&str>)) {
    let lab = lab!(2);
    let mut terminal = login(&lab);
    for to in [None, Some("node2")] {
        test(&lab, &mut terminal, to);
    }
}

/// Starts a job in the foreground, and moves it if `to` names a node.
fn start(lab: &Lab, terminal: &mut Terminal, job: &str, command: &str, to: Option<&str>) {
    terminal.press(&format!("mosrun -J {job} {command}\r"));
    lab.await_job("node1", job);
    if let Some(to) = to {
        lab.migrate(job, to);
    }
}

#[test]
fn ctrl_c_runs_the_jobs_own_handler() {
    in_both_places(|lab, terminal, to| {
        let job = if to.is_some() { "h-away" } else { "h-home" };
        let program = r#"perl -e '$SIG{INT} = sub { print "got it\n"; exit 5 }; print "han", "dles\n"; sleep 1 while 1'"#;
        start(lab, terminal, job, program, to);
        terminal.expect("handles");
        terminal.press(INTERRUPT);
        terminal.expect("got it");
        terminal.expect("ready> ");
        terminal.press("echo status=$?.\r");
        terminal.expect("status=5.");
        terminal.expect("ready> ");
    });
}

#[test]
fn ctrl_z_stops_and_fg_continues() {
    in_both_places(|lab, terminal, to| {
        let job = if to.is_some() { "z-away" } else { "z-home" };
        start(lab, terminal, job, "sleep 1000", to);
        terminal.press(SUSPEND);
        terminal.expect("Stopped");
        terminal.expect("ready> ");
        let pid = lab.await_job("node1", job);
        let state = lab.sh("node1", &format!("ps -o state= -p {pid}")).ok();
        // The state of a deputy is `t`, because its shepherd traces it.
        assert!(matches!(state.trim(), "T" | "t"), "ps at home shows it stopped: {state}");
        terminal.press("fg\r");
        // bash prints the command before it hands the terminal over.
        wait_until("the foreground", || lab.sh("node1", &format!("ps -o stat= -p {pid}")).ok().contains('+'));
        terminal.press(INTERRUPT);
        terminal.expect("ready> ");
        terminal.press("echo status=$?.\r");
        terminal.expect("status=130.");
        terminal.expect("ready> ");
    });
}

#[test]
fn keys_typed_reach_the_job() {
    in_both_places(|lab, terminal, to| {
        let job = if to.is_some() { "k-away" } else { "k-home" };
        let program = r#"perl -e '$_ = <STDIN>; print "read: $_"; exit 0'"#;
        start(lab, terminal, job, program, to);
        terminal.press("some words\r");
        terminal.expect("read: some words");
        terminal.expect("ready> ");
    });
}

/// bash goes on with its script unless the program that it waits for has died of the signal too.
#[test]
fn ctrl_c_reaches_programs_that_have_just_begun() {
    in_both_places(|lab, terminal, to| {
        let job = if to.is_some() { "young-away" } else { "young-home" };
        start(
            lab,
            terminal,
            job,
            "bash -c 'read; perl -e \"print qq(beg), qq(un\\n); sleep 1000\"; sleep 1000'",
            to,
        );
        terminal.press("\r");
        terminal.expect("begun");
        terminal.press(INTERRUPT);
        terminal.expect("ready> ");
    });
}
