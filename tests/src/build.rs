//! Builds the programs under test, once for all test binaries of a run.

use nix::fcntl::{Flock, FlockArg};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The folder of the programs. The first call builds them.
pub fn binaries() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(build)
}

/// The path of one program.
pub fn program(name: &str) -> PathBuf {
    binaries().join(name)
}

/// The top of the source tree.
pub fn source() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the source tree")
}

/// The Debian package of the programs. The first call builds it.
pub fn package() -> &'static Path {
    static PACKAGE: OnceLock<PathBuf> = OnceLock::new();
    PACKAGE.get_or_init(|| {
        let mut build = Command::new(source().join("tools/debian/build"));
        crate::lab::Ran::of(build.arg(binaries()).arg(binaries().join("debian"))).ok().trim().into()
    })
}

fn build() -> PathBuf {
    let test = std::env::current_exe().expect("a test knows where it is");
    let folder = test.ancestors().nth(5).expect("target/PROFILE/build/PACKAGE/HASH/out/TEST").to_path_buf();
    let lock = File::create(folder.join(".systest-build.lock")).expect("the target folder is writable");
    let _lock = Flock::lock(lock, FlockArg::LockExclusive).expect("the build lock");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--workspace", "--locked", "--quiet"]);
    // All targets have the same features as under `cargo test --workspace`, so that nothing is built twice. With
    // SYSTEST_BUILD=programs, a developer who works on one test does not wait for all other tests to be linked.
    match std::env::var_os("SYSTEST_BUILD").is_some_and(|what| what == "programs") {
        true => cargo.args(["--bins", "--examples"]),
        false => cargo.arg("--all-targets"),
    };
    if folder.ends_with("release") {
        cargo.arg("--release");
    }
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    forget_package(&mut cargo);
    let status = cargo.status().expect("cargo can be run");
    assert!(status.success(), "the programs under test cannot be built");
    folder
}

/// Removes the variables by which cargo tells a test its package. Build scripts of other packages would take them for a
/// change, and everything that needs those packages would be built again.
fn forget_package(cargo: &mut Command) {
    let tells = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(tells)) {
        cargo.env_remove(name);
    }
}
