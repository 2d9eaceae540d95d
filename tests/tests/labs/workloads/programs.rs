//! Moves real programs from elsewhere among three nodes, at random moments of a piece of work. The result must be that
//! of an undisturbed run. A program that cannot be moved is refused by name, and runs on.
//!
//! A program that this machine does not have is counted as skipped. The first command makes ten moves of each program,
//! as in the docs' table; the second is for a long run of one:
//!
//! ```sh
//! PROGRAMS_MOVES=10 tests/run programs:: --no-capture
//! PROGRAMS_MOVES=200 PROGRAMS_SEED=7 tests/run programs::node --no-capture
//! ```

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use systest::lab::{Lab, Ran, Running};
use systest::skip;
use works::{Attempt, Ended, Moments, Place, Program};

#[path = "../../../programs/mod.rs"]
mod works;

/// A lab whose first node is home, and where `migrate` moves the programs.
struct Away {
    lab: Lab,
    /// The work's folder, seen from outside.
    folder: PathBuf,
    running: Option<Running>,
    job: String,
    /// Flags of `migrate`.
    flags: &'static str,
}

impl Away {
    fn new() -> Away {
        let lab = Lab::up_with(3, &["--cpus-per-node", "0"]);
        lab.sh("node1", "mkdir -m 777 /srv/jobs").ok();
        let folder = lab.srv("node1", "jobs");
        Away { lab, folder, running: None, job: String::new(), flags: "" }
    }
}

/// Adds the compiler to the script's PATH. The compiler that builds these tests is mostly in a user's home, and not on
/// the PATH of a login.
fn with_compiler(script: &str) -> String {
    static SYSROOT: LazyLock<Option<String>> = LazyLock::new(|| {
        String::from_utf8(Command::new("rustc").args(["--print", "sysroot"]).output().ok()?.stdout).ok()
    });
    match &*SYSROOT {
        Some(sysroot) if !sysroot.trim().is_empty() => {
            format!("PATH=\"$PATH:{}/bin\"; {script}", sysroot.trim())
        }
        _ => script.to_string(),
    }
}

fn ended(ran: Ran) -> Ended {
    let complaints = format!("status {}: {}", ran.status, ran.stderr);
    Ended { success: ran.status == 0, output: ran.stdout.into_bytes(), complaints }
}

/// Whether the reason of a refusal passes: the job is just starting, has ended, or has come home by itself meanwhile.
fn passes(why: &str) -> bool {
    ["no such job", "no job", "no process", "ended", "(vfork or clone)", "it is at home already"]
        .iter()
        .any(|words| why.contains(words))
}

impl Place for Away {
    fn command(&self) -> &'static str {
        "migrate"
    }

    fn folder(&self) -> &Path {
        &self.folder
    }

    fn folder_inside(&self) -> &Path {
        Path::new("/srv/jobs")
    }

    fn script(&mut self, script: &str) -> Ended {
        ended(self.lab.sh("node1", &with_compiler(script)))
    }

    fn start(&mut self, program: &Program, script: &str) {
        self.job = program.name.replace('_', "-");
        self.running =
            Some(self.lab.start("node1", &with_compiler(&format!("exec mosrun -J {} {script}", self.job))));
    }

    fn runs(&mut self) -> bool {
        self.running.as_mut().is_some_and(Running::runs)
    }

    fn attempt(&mut self, moments: &mut Moments) -> Attempt {
        let to = ["node2", "node3", "home"][moments.below(3) as usize];
        let moved = self.lab.sh("node1", &format!("migrate {} job:{} {to}", self.flags, self.job));
        match moved.status {
            0 if moved.stdout.contains("already") => Attempt::Later(moved.stdout),
            0 => Attempt::Moved,
            _ if passes(&moved.stderr) => Attempt::Later(moved.stderr),
            _ => Attempt::Refused(moved.stderr),
        }
    }

    fn stop_first(&mut self) {
        self.flags = "--stop";
    }

    fn end(&mut self) -> Ended {
        ended(self.running.take().expect("it was started").end())
    }
}

/// Runs the test of one program in the list.
fn moved(program: &Program) {
    require_labs!();
    if let Err(why) = works::run(program, &mut Away::new()) {
        skip(&why);
    }
}
