//! Starts and stops the daemon through systemd, where its unit is installed.

use command_line::progress::Progress;
use std::path::Path;
use std::process::{Command, Stdio};

const UNIT: &str = "migd.service";
/// The folder that exists where systemd runs the machine (sd_booted(3)).
const SYSTEMD: &str = "/run/systemd/system";

/// Whether systemd runs this machine and knows the daemon's unit.
pub fn is_installed() -> bool {
    Path::new(SYSTEMD).exists()
        && systemctl(&["show", "--property=LoadState", "--value"]).is_ok_and(|state| state.trim() == "loaded")
}

/// Starts the daemon, now and at every boot. Returns when it can be asked.
pub fn start() -> Result<(), String> {
    systemctl(&["enable"])?;
    // A daemon that runs keeps its jobs where they are, and only reads its seeds again.
    systemctl(&["reload-or-restart"]).map(drop)
}

/// Stops the daemon for good. Returns when it has ended.
pub fn stop() -> Result<(), String> {
    let _progress = Progress::begin("the daemon gives jobs other homes, brings processes home, and stops");
    if systemctl(&["is-active"]).is_ok() {
        // This signal tells the daemon that it will not be back.
        systemctl(&["kill", "--kill-whom=main", "--signal=USR2"])?;
    }
    systemctl(&["disable", "--now"]).map(drop)
}

fn systemctl(words: &[&str]) -> Result<String, String> {
    let mut command = Command::new("systemctl");
    command.arg("--no-ask-password").args(words).arg(UNIT).stdin(Stdio::null());
    let output = command.output().map_err(|error| format!("systemctl cannot be run: {error}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "`systemctl {} {UNIT}` failed: {}",
            words.join(" "),
            said.lines().next().unwrap_or_default()
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
