//! Finds the commands, and builds them if cargo runs this program from its source.

use super::place::INSIDE;
use anyhow::{Context, Result, bail};
use api::advice::advised;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

/// This very program, even if its file has been replaced since, or is not visible from here.
pub fn own_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("moslab");
    command
}

/// The folder of the commands, which is that of this program. Under `cargo run`, which builds one program only, the
/// others are built first.
pub fn folder() -> Result<PathBuf> {
    let own = fs::read_link("/proc/self/exe").context("/proc does not show where this program is")?;
    let folder = own.parent().context("this program is in no folder")?.to_path_buf();
    if folder.starts_with(INSIDE) {
        bail!(advised("this is a node of a lab already, and labs do not nest", "leave the node first"));
    }
    if let Some(cargo) = std::env::var_os("CARGO") {
        let mut build = Command::new(cargo);
        build.args(["build", "--package", "mos", "--bins", "--locked"]);
        if folder.ends_with("release") {
            build.arg("--release");
        }
        build.current_dir(env!("CARGO_MANIFEST_DIR"));
        // These variables name the package of this program. Build scripts of other packages would take them for a
        // change, and everything that needs those packages would be built again.
        let tells = |name: &str| {
            name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") || name == "OUT_DIR"
        };
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(tells)) {
            build.env_remove(name);
        }
        let status = build.status().context("cargo cannot be run to build the other commands")?;
        if !status.success() {
            bail!(advised("building the other commands failed", "see what cargo has said above"));
        }
    }
    if !folder.join("migd").exists() {
        bail!(advised(
            format!("migd is not beside {}", own.display()),
            "build all commands: `cargo build --release`"
        ));
    }
    Ok(folder)
}
