//! Checks what the pages of the documentation say about the source tree.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Top-level folders: a path in a page begins with one of them.
const FOLDERS: [&str; 7] = ["checkpoint/", "docs/", "loadsched/", "migd/", "tests/", "tools/", "vagrant/"];

const COMMANDS: [&str; 10] =
    ["loadsim", "migckpt", "migd", "migrate", "mosctl", "moslab", "mosmon", "mosps", "mosq", "mosrun"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the source tree")
}

fn pages(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    let (folders, files): (Vec<PathBuf>, Vec<PathBuf>) = entries.partition(|path| path.is_dir());
    let mut found: Vec<PathBuf> =
        files.into_iter().filter(|path| path.extension().is_some_and(|end| end == "md")).collect();
    found.extend(folders.iter().flat_map(|folder| pages(folder)));
    found
}

/// The paths in backquotes that begin with a top-level folder.
fn paths(text: &str) -> Vec<&str> {
    let quoted = text.split('`').skip(1).step_by(2);
    let is_path = |word: &&str| {
        FOLDERS.iter().any(|folder| word.starts_with(folder)) && !word.contains([' ', '*', '{', '<', '$'])
    };
    quoted.filter(is_path).collect()
}

#[test]
fn files_that_pages_name_are_there() {
    let mut all = pages(&root().join("docs"));
    all.extend(["README.md", "ARCHITECTURE.md", "CHANGELOG.md"].map(|name| root().join(name)));
    let mut count = 0;
    for page in all {
        let text = fs::read_to_string(&page).expect("a page");
        for path in paths(&text) {
            assert!(root().join(path).exists(), "{} names {path}, which is not there", page.display());
            count += 1;
        }
    }
    assert!(count > 40, "{count} paths were found");
}

#[test]
fn the_way_to_a_running_guest_is_short_and_never_goes_back() {
    let text = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("the page");
    let table =
        text.split("## One move").nth(1).and_then(|rest| rest.split("\n\n").nth(2)).expect("the table");
    let files: Vec<&str> = paths(table).into_iter().filter(|path| path.ends_with(".rs")).collect();
    let different: BTreeSet<&&str> = files.iter().collect();
    assert!(files.len() > 15 && files.len() < 25, "{} files", files.len());
    assert_eq!(different.len(), files.len(), "a file is named twice");
}

/// The targets of one kind, as cargo sees them: package, name and source file.
fn targets(kind: &str) -> Vec<(String, String, PathBuf)> {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]).current_dir(root());
    let metadata: serde_json::Value =
        serde_json::from_slice(&cargo.output().expect("cargo runs").stdout).expect("JSON");
    let text = |value: &serde_json::Value| value.as_str().expect("a string").to_string();
    let mut found = Vec::new();
    for package in metadata["packages"].as_array().expect("packages") {
        let all = package["targets"].as_array().expect("targets").iter();
        found.extend(
            all.filter(|target| target["kind"][0] == kind).map(|target| {
                (text(&package["name"]), text(&target["name"]), text(&target["src_path"]).into())
            }),
        );
    }
    found
}

/// `cargo install --git` refuses a repository in which two packages have commands.
#[test]
fn one_package_has_all_commands() {
    let found: Vec<_> = targets("bin").into_iter().map(|(package, name, _)| (package, name)).collect();
    assert_eq!(found, COMMANDS.map(|name| ("mos".to_string(), name.to_string())));
}

/// The packages of commands list their tests by hand, and a test that is in no list would never run.
#[test]
fn every_test_file_is_in_a_manifest() {
    let listed: BTreeSet<PathBuf> = targets("test").into_iter().map(|(.., path)| path).collect();
    let mut count = 0;
    for (.., library) in targets("lib") {
        let folder = library.ancestors().nth(2).expect("PACKAGE/src/lib.rs").join("tests");
        for entry in fs::read_dir(folder).into_iter().flatten() {
            let path = entry.expect("an entry").path();
            let file = if path.is_dir() { path.join("main.rs") } else { path };
            if file.exists() && file.extension().is_some_and(|end| end == "rs") {
                assert!(listed.contains(&file), "no Cargo.toml lists {} as a test", file.display());
                count += 1;
            }
        }
    }
    assert!(count > 15, "{count} tests were found");
}
