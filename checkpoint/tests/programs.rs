//! Real programs that are saved and restored in the middle of their work, several times: the result must be that of an
//! undisturbed run. This command does it ten times each, as in the docs' table:
//!
//! ```sh
//! PROGRAMS_MOVES=10 PROGRAMS_SEED=7 tests/run -E 'binary(programs)' --no-capture
//! ```

use harness::{Case, Running, can_run, run, skip_this};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use works::{Attempt, Ended, Moments, Place, Program};

mod common;
#[path = "roundtrip/harness.rs"]
#[allow(dead_code, reason = "the other tests use the rest")]
mod harness;
#[path = "../../tests/programs/mod.rs"]
mod works;

/// A place where programs run: a folder on this machine, and `migckpt`.
struct Alone {
    case: Case,
    /// The process that waits for the work, or the work itself.
    running: Option<Running>,
    /// PID of the work's first process.
    root: i32,
    tree: bool,
}

impl Alone {
    fn new() -> Alone {
        Alone { case: Case::new(), running: None, root: 0, tree: false }
    }
}

/// Whether the reason for a refusal passes: the last restore is not over yet, the process is just being started, or it
/// has ended.
fn passes(why: &str) -> bool {
    ["is traced by", "(vfork or clone)", "ended", "no process"].iter().any(|words| why.contains(words))
}

impl Place for Alone {
    fn command(&self) -> &'static str {
        "migckpt"
    }

    fn folder(&self) -> &Path {
        self.case.dir.path()
    }

    fn folder_inside(&self) -> &Path {
        self.case.dir.path()
    }

    fn script(&mut self, script: &str) -> Ended {
        let mut shell = Command::new("timeout");
        shell.args(["240", "sh", "-c", script]).current_dir(self.folder()).stdin(Stdio::null());
        let output = shell.output().expect("a shell");
        let complaints = String::from_utf8_lossy(&output.stderr).into_owned();
        Ended { success: output.status.success(), output: output.stdout, complaints }
    }

    fn start(&mut self, program: &Program, script: &str) {
        let _ = fs::remove_file(self.case.path("errors"));
        let running = self.case.start("sh", &["-c", &format!("exec {script}")]);
        (self.root, self.tree) = (running.pid(), program.tree);
        self.running = Some(running);
    }

    fn runs(&mut self) -> bool {
        self.running.as_mut().is_some_and(|running| matches!(running.0.try_wait(), Ok(None)))
    }

    fn attempt(&mut self, _: &mut Moments) -> Attempt {
        // A dump must not seize the new process before its restore has.
        let process = PathBuf::from(format!("/proc/{}", self.root));
        if !process.exists() || fs::read_link(process.join("exe")).is_ok_and(|exe| exe.ends_with("migckpt")) {
            return Attempt::Later("its restore has hardly begun".into());
        }
        let (root, image) = (self.root.to_string(), self.case.path("img"));
        let image = image.to_str().expect("UTF-8");
        let mut dump = vec!["dump", &root, "--to", image];
        if self.tree {
            dump.push("--tree");
        }
        let done = run(&dump);
        if !done.status.success() {
            let why = String::from_utf8_lossy(&done.stderr).into_owned();
            return if passes(&why) { Attempt::Later(why) } else { Attempt::Refused(why) };
        }
        self.running.as_mut().expect("it runs").end();
        let check = run(&["verify", image]);
        assert!(check.status.success(), "{}", String::from_utf8_lossy(&check.stderr));
        self.running = Some(self.case.restore());
        Attempt::Moved
    }

    fn end(&mut self) -> Ended {
        let status = self.running.as_mut().expect("it was started").end();
        let errors = fs::read(self.case.path("errors")).unwrap_or_default();
        let complaints = format!("{status}: {}", String::from_utf8_lossy(&errors));
        Ended { success: status.success(), output: Vec::new(), complaints }
    }
}

/// Runs a program of the list while it is saved and restored. The tests in the list call this.
fn moved(program: &Program) {
    if !can_run() {
        return;
    }
    if let Err(why) = works::run(program, &mut Alone::new()) {
        skip_this(&why);
    }
}

/// Runs further verification stressors of stress-ng, for `migckpt` alone: they make trees and calls that a guest of
/// another node cannot have there.
fn stressed(name: &'static str, command: &'static str) {
    let mut program = Program::new(name);
    (program.needs, program.command, program.tree) = (&["stress-ng"], command, true);
    // The result is the program's output, without PIDs and times.
    program.result = "cat out errors | sed -e 's/\\[[0-9]*\\]//' -e 's/completed in .*//'";
    // These refusals last until a child of vfork(2) has run another program or ended.
    program.refused = &[("migckpt", "in vfork(2)"), ("migckpt", "a pipe to another process")];
    moved(&program);
}

/// Processes that are made by clone(2), with flags of every kind.
#[test]
fn stress_clone() {
    stressed("stress_clone", "exec stress-ng --verify --clone 2 --clone-ops 120");
}

/// Thousands of children that have ended and that nobody has waited for.
#[test]
fn stress_zombie() {
    stressed("stress_zombie", "exec stress-ng --verify --zombie 1 --zombie-ops 2000");
}

/// Sessions, and children whose parents have ended.
#[test]
fn stress_daemon() {
    stressed("stress_daemon", "exec stress-ng --verify --daemon 2 --daemon-ops 1000");
}

/// Locks, FIFOs, eventfds, sigsuspend, signalfd.
#[test]
fn stress_files() {
    let command = "exec stress-ng --verify --flock 1 --flock-ops 100000 --lockf 1 --lockf-ops 3000 --fifo 1 \
                   --fifo-ops 60000 --eventfd 1 --eventfd-ops 8000 --sigsuspend 1 --sigsuspend-ops 8000 \
                   --sigfd 1 --sigfd-ops 120000";
    stressed("stress_files", command);
}
