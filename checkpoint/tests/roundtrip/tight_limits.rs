//! Processes that have as much as a limit allows, or more. A dump must not end one that cannot be restored.

use super::harness::{Case, can_run, installed, migckpt};
use crate::files::open_files::{prepared, survives};
use std::process::{Command, Output};

/// Runs `migckpt` with a limit of 300 descriptors.
fn with_few_descriptors(case: &Case, arguments: &[&str]) -> Output {
    let mut command = Command::new("prlimit");
    command
        .arg("--nofile=300")
        .arg(migckpt().get_program())
        .args(arguments)
        .arg(case.path("img"))
        .output()
        .expect("runs")
}

#[test]
fn a_table_may_reach_the_limit_of_its_restorer() {
    if !can_run() || !installed("python3") {
        return;
    }
    for (opens, fits) in [
        ("[os.dup2(fd, 299 - at) for at, fd in enumerate(os.pipe())]", true),
        ("[os.open(str(n), os.O_CREAT) for n in range(220)]", true),
        ("[os.open(str(n), os.O_CREAT) for n in range(290)]", false),
        ("[fd for _ in range(68) for fd in os.pipe()]", true),
        ("[fd for _ in range(80) for fd in os.pipe()]", false),
        ("[os.dup2(0, 300)]", false),
    ] {
        let case = Case::new();
        let look = "[(os.fstat(fd).st_mode, fcntl.fcntl(fd, fcntl.F_GETFL)) for fd in fds]";
        let mut running = prepared(
            &case,
            &format!("fds = {opens}; before = {look}; pause(); check('files', {look}, before)"),
        );
        let saved = with_few_descriptors(&case, &["dump", &running.pid().to_string(), "--to"]);
        let said = String::from_utf8_lossy(&saved.stderr);
        assert!(if fits { saved.status.success() } else { said.contains("ulimit -Hn") }, "{opens}: {said}");
        case.go();
        running.end();
        let restored = fits.then(|| with_few_descriptors(&case, &["restore"]));
        assert_eq!(case.output(), "as it was\n", "{opens}: {restored:?}");
    }
}

#[test]
fn queued_signals_outlast_a_lowered_limit() {
    survives("import resource, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [40]); signal.raise_signal(40)
resource.setrlimit(resource.RLIMIT_SIGPENDING, (0, 9999))
pause(); check('pending', (signal.sigpending(), resource.getrlimit(resource.RLIMIT_SIGPENDING)), ({40}, (0, 9999)))");
}

#[test]
fn a_file_below_the_longest_path_is_not_left_out() {
    let Some(case) = Case::needing("python3") else { return };
    let running = prepared(
        &case,
        "at = None
for _ in range(30): os.mkdir('d' * 200, dir_fd=at); at = os.open('d' * 200, 0, dir_fd=at)
pause()",
    );
    let saved = with_few_descriptors(&case, &["dump", &running.pid().to_string(), "--to"]);
    assert!(String::from_utf8_lossy(&saved.stderr).contains("File name too long"), "{saved:?}");
}
