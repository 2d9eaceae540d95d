//! Finds the programs under test, which cargo has built together with the tests.

use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// The folder of the programs.
pub fn binaries() -> &'static Path {
    static FOLDER: LazyLock<PathBuf> = LazyLock::new(|| {
        let test = std::env::current_exe().expect("a test knows where it is");
        let folder = test.ancestors().nth(5).expect("target/PROFILE/build/PACKAGE/HASH/out/TEST");
        assert!(folder.join("migd").exists(), "the commands are not built: use tests/run");
        folder.into()
    });
    &FOLDER
}

/// The path of one program.
pub fn program(name: &str) -> PathBuf {
    binaries().join(name)
}

/// The top of the source tree.
pub fn source() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the source tree")
}

/// The Debian package of the programs. The first test of a run that needs it packs it.
pub fn package() -> PathBuf {
    let (folder, note) = (binaries().join("debian"), binaries().join("debian.run"));
    let lock = File::create(binaries().join("debian.lock")).expect("the target folder is writable");
    let _lock = Flock::lock(lock, FlockArg::LockExclusive).expect("the lock");
    // Under `cargo test`, all tests are threads of one process.
    let run = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string()) + "\n";
    if let Some(path) = fs::read_to_string(&note).unwrap_or_default().strip_prefix(&run) {
        return path.into();
    }
    let packed =
        crate::lab::Ran::of(Command::new(source().join("tools/debian/build")).arg(binaries()).arg(folder))
            .ok();
    fs::write(note, run + packed.trim()).expect("written");
    packed.trim().into()
}
