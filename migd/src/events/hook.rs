//! Runs the administrator's program for each event: one at a time, in the order of the events.

use crate::Daemon;
use api::events::Event;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::broadcast::error::RecvError;

/// How long the program may run for one event.
const LIMIT: Duration = Duration::from_secs(30);

/// Begins to run the hook, if the settings name one.
pub fn start(daemon: &Daemon) -> anyhow::Result<()> {
    let Some(program) = daemon.config.event_hook.clone() else { return Ok(()) };
    check(&program).map_err(|why| {
        anyhow::anyhow!(
            "event_hook: {} cannot be used: {why}; correct that, or name another",
            program.display()
        )
    })?;
    let mut events = daemon.lock().events.listen();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // The program inherits the priority of its thread, which is not to be the daemon's raised one.
    linux::threads::spawn("hook", move || {
        machine::priority::step_back();
        loop {
            match events.blocking_recv() {
                Ok(event) => {
                    if let Err(error) = runtime.block_on(run(&program, &event)) {
                        tracing::warn!(%error, event = event.event, "the event hook has failed");
                    }
                }
                Err(RecvError::Lagged(missed)) => tracing::warn!(missed, "the event hook is too slow"),
                Err(RecvError::Closed) => return,
            }
        }
    })?;
    Ok(())
}

/// Checks that the program can be run, and that no other user can change it: it runs with the daemon's rights.
fn check(program: &Path) -> io::Result<()> {
    if !program.is_absolute() {
        return Err(io::Error::other("the path is not absolute"));
    }
    let file = program.metadata()?;
    if !file.is_file() || file.mode() & 0o100 == 0 {
        return Err(io::Error::other("it is not an executable file"));
    }
    if file.mode() & 0o022 != 0 || ![0, geteuid().as_raw()].contains(&file.uid()) {
        return Err(io::Error::other("other users than root can change it"));
    }
    Ok(())
}

async fn run(program: &Path, event: &Event) -> io::Result<()> {
    check(program)?;
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    let mut command = tokio::process::Command::new(program);
    command.arg(&event.event).env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).process_group(0);
    let mut child = command.spawn()?;
    let ended = tokio::time::timeout(LIMIT, async {
        if let Some(mut input) = child.stdin.take() {
            // The program need not read its input.
            let _ = input.write_all(&line).await;
        }
        child.wait().await
    });
    match ended.await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(status) => Err(io::Error::other(status?.to_string())),
        Err(_) => {
            if let Some(pid) = child.id() {
                killpg(Pid::from_raw(pid as i32), Signal::SIGKILL)?;
            }
            child.wait().await?;
            Err(io::Error::other(format!("it was ended after {} s", LIMIT.as_secs())))
        }
    }
}
