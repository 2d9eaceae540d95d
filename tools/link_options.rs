//! The root package's build script: makes the commands smaller, as far as the linker can.

use std::env;
use std::path::PathBuf;
use std::process::Command;

const OPTIONS: [&str; 2] = [
    // Generic code is compiled again in each unit that uses it. LLD keeps one copy; GNU ld does not know the option.
    "-Wl,--icf=all",
    // Relocations as bitmaps, which the loader of glibc reads since 2.36.
    "-Wl,-z,pack-relative-relocs",
];

fn main() {
    println!("cargo::rerun-if-changed=tools/link_options.rs");
    for option in OPTIONS.into_iter().filter(|option| works(option)) {
        println!("cargo::rustc-link-arg-bins={option}");
    }
}

/// Whether an empty program links and runs with this option, under the flags and the linker of this build.
fn works(option: &str) -> bool {
    let variable = |name| env::var(name).unwrap_or_default();
    let folder = PathBuf::from(variable("OUT_DIR"));
    let source = folder.join("empty.rs");
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.arg(&source).arg("--out-dir").arg(&folder).args(["--target", &variable("TARGET")]);
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.arg(format!("-Clink-arg={option}"));
    let succeeds = |command: &mut Command| command.output().is_ok_and(|ran| ran.status.success());
    std::fs::write(&source, "fn main() {}").is_ok()
        && succeeds(&mut rustc)
        && succeeds(&mut Command::new(folder.join("empty")))
}
