//! Runs the README's first session from the README's own text: the commands must work as they stand there.

use std::fs;
use std::process::{Command, Stdio};
use systest::build::{binaries, program};
use systest::lab::{Lab, Ran, unique_name};

/// The shell commands of a section, without those that build the programs, which are built already.
fn session(readme: &str, title: &str) -> String {
    let section = readme.split(&format!("\n## {title}\n")).nth(1).expect("the section is there");
    let block = section.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next());
    let lines = block.expect("it has commands").lines();
    let built = |line: &&str| line.starts_with("cargo build") || line.starts_with("export PATH=$PWD/target");
    assert_eq!(
        lines.clone().filter(built).count(),
        2,
        "the commands that build are the two that are left out"
    );
    lines.filter(|line| !built(line)).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_first_session_works_as_typed() {
    require_labs!();
    let readme = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md")).expect("README.md");
    let script = session(&readme, "A first session");
    let path = format!("{}:{}", binaries().display(), std::env::var("PATH").unwrap_or_default());
    let lab = unique_name();
    let _lab = Lab::to_come(&lab);
    let mut shell = Command::new("bash");
    shell.args(["-e", "-x", "-c", &script]).stdin(Stdio::null());
    shell.env("PATH", path).env("MOSLAB_NAME", &lab).env_remove("CARGO");
    let ran = Ran::of(&mut shell);
    assert_eq!(ran.status, 0, "{}\n{}", ran.stdout, ran.stderr);
    let moved = ran.stdout.lines().filter(|line| line.contains("frozen") || line.contains("freeze")).count();
    assert!(moved >= 2, "two moves by hand are reported: {}", ran.stdout);
    assert!(ran.stdout.contains("numbers.xz"), "the job's output is there: {}", ran.stdout);
}

/// The build script of ring runs again if it gets one of the variables that `cargo run` sets, and minutes of compiling follow.
#[test]
fn the_first_command_builds_nothing_twice() {
    require_labs!();
    let folder = tempfile::tempdir().expect("a folder");
    // A copy is run, as a child of another test may still have this file open for writing.
    fs::write(folder.path().join("cargo"), "#!/bin/sh\nenv | grep -c 'of moslab'; exit 1").expect("written");
    let lab = unique_name();
    let _lab = Lab::to_come(&lab);
    let mut up = Command::new("sh");
    up.args(["-c", r#"install "$0/cargo" "$0/run" && CARGO=$0/run exec "$1" up --name "$2""#]);
    up.arg(folder.path()).arg(program("moslab")).arg(&lab);
    let names = ["OUT_DIR", "CARGO_PKG_NAME", "CARGO_MANIFEST_DIR"];
    let told = Ran::of(up.envs(names.map(|name| (name, "of moslab")))).stdout;
    assert_eq!(told, "0\n", "variables that reach cargo");
}

/// A login shell must have the node's commands, although the machine's `/etc/profile` sets PATH anew.
#[test]
fn a_login_shell_has_the_commands() {
    let lab = lab!(1);
    let found = lab.sh("node1", "bash -lc 'command -v mosrun migrate mosps'").ok();
    assert_eq!(found, "/run/mos/bin/mosrun\n/run/mos/bin/migrate\n/run/mos/bin/mosps\n");
}
