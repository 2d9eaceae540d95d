//! Tests job control, and calls for processes outside of the job, by a job that stays away.

use crate::io::terminal::login;
use crate::steps::{as_user, await_step, move_at, start, tour};
use systest::lab::{Lab, wait_for, wait_until};
use systest::pty::{END, INTERRUPT, SUSPEND};

/// Waits until `ps` at home shows `cat` in such a state: stopped or not, in the foreground or not.
fn await_cat(lab: &Lab, is_stopped: bool, has_terminal: bool) {
    let is_so = || {
        let state = lab.sh("node1", "ps -o stat= -p $(pgrep -xf 'cat -n')").stdout;
        let is_right = state.starts_with(['t', 'T']) == is_stopped && state.contains('+') == has_terminal;
        (!state.is_empty() && is_right).then_some(())
    };
    // The lab lists its processes when it goes down, which is after the terminal has hung up.
    if let Err(panic) = std::panic::catch_unwind(|| wait_for("cat's state at home", is_so)) {
        let list =
            |node| lab.sh(node, "ps -eo pid,ppid,pgid,tpgid,stat,pending,wchan:20,args --cols=120").stdout;
        eprintln!(
            "stopped: {is_stopped}, foreground: {has_terminal}\n{}",
            ["node1", "node2", "node3"].map(list).concat()
        );
        std::panic::resume_unwind(panic);
    }
}

#[test]
fn a_shell_controls_its_jobs_away() {
    let lab = still_lab!(3);
    let mut terminal = login(&lab);
    for shell in ["bash --norc", "dash"] {
        terminal.press(&format!("PS1='aw''ay> ' mosrun -J away {shell} -i\r"));
        terminal.expect("away> ");
        lab.migrate("away", "node2");
        terminal.press("/bin/echo one | tr a-z A-Z; /bin/true\r");
        terminal.expect("ONE");
        terminal.expect("away> ");
        // The leader of this group ends before it has a deputy.
        terminal.press("/bin/true | sleep 1234 &\r");
        let state = || lab.sh("node1", "ps -o stat= -p $(pgrep -xf 'sleep 1234')").stdout;
        wait_until("its deputy", || !state().is_empty());
        terminal.press("fg\r");
        wait_until("the foreground", || state().contains('+'));
        terminal.press(INTERRUPT);
        wait_until("its end", || state().is_empty());
        // A reader in the background is stopped, and takes no keys from the shell.
        terminal.press("cat -n &\r");
        await_cat(&lab, true, false);
        // A deputy also stands while it passes the signal on. A shell that has not heard of the stop would send no SIGCONT.
        terminal.press(
            "until jobs >/srv/jobs/list && grep -q Stopped /srv/jobs/list; do :; done; echo he''ard\r",
        );
        terminal.expect("heard");
        terminal.press("fg\r");
        await_cat(&lab, false, true);
        terminal.press("first\r");
        terminal.expect("1\tfirst");
        terminal.press(SUSPEND);
        terminal.expect("Stopped");
        await_cat(&lab, true, false);
        assert_eq!(lab.place("away"), "node2", "{shell}");
        lab.migrate("away", "node3");
        terminal.press("fg\r");
        await_cat(&lab, false, true);
        terminal.press("second\r");
        terminal.expect("2\tsecond");
        terminal.press(INTERRUPT);
        terminal.expect("away> ");
        terminal.press("echo status=$?.\r");
        terminal.expect("status=130.");
        terminal.expect("away> ");
        terminal.press(END);
        terminal.expect("ready> ");
        lab.await_end("away");
    }
    let log = lab.log("node1");
    assert!(!log.contains("comes home"), "{log}");
}

/// Counts its signals, and tells who has sent them.
const OUTSIDER: &str = r#"
import os, signal
os.setpgid(0, 0); signal.pthread_sigmask(signal.SIG_BLOCK, [40, 41])
open("outsider.new", "w").write(str(os.getpid())); os.rename("outsider.new", "outsider")
senders = []
while (info := signal.sigwaitinfo([40, 41])).si_signo == 40: senders.append(info.si_pid)
print(len(senders), len(set(senders)), senders[0], os.nice(0))
"#;

/// Signals from home freeze the job again and again, and no call may be made twice for that.
const CALLER: &str = include_str!("../../../programs/processes/job_control/caller.py");

#[test]
fn processes_outside_are_signalled_and_reniced_from_away() {
    let lab = still_lab!(3);
    let as_user = as_user(&lab);
    let outsider = lab.start("node1", &format!("cd /srv/jobs && {as_user} /usr/bin/python3 -c '{OUTSIDER}'"));
    await_step(&lab, "outsider");
    let running = start(&lab, CALLER);
    tour(&lab, &["node2"]);
    let pid = lab.sh("node1", "cat /srv/jobs/caller").ok();
    move_at(&lab, "1", "node2", "node3");
    lab.sh(
        "node1",
        &format!(
            "cd /srv/jobs; for n in $(seq 200); do [ -e 2 ] && break; kill -43 {pid}; sleep 0.002; done"
        ),
    )
    .ok();
    move_at(&lab, "2", "node3", "home");
    assert_eq!(running.end().ok(), "5 idle\nTrue True\n");
    assert_eq!(outsider.end().ok(), format!("201 2 {pid} 5\n"));
}
