//! The command line of `migd`: the daemon, and (hidden) the shepherds it starts.

use api::advice;
use clap::{Parser, Subcommand};
use cluster_key::KeyError;
use migration::{fork_server, home, host, keeper, relay, sandbox, watchdog, watcher};
use setup::config::{ConfigError, Settings};
use std::path::PathBuf;
use std::process::ExitCode;

/// The node daemon: membership, load, migrations
#[derive(Parser)]
#[command(name = "migd", version, disable_version_flag = true, args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// Settings file (default /etc/migd/migd.toml, if there is one)
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Stay in the foreground, which it always does: for the sake of unit files
    #[arg(long)]
    foreground: bool,
    #[command(flatten)]
    settings: Settings,
    /// Print the version
    #[arg(short = 'V', long, action = clap::ArgAction::Version)]
    version: Option<bool>,
    #[command(subcommand)]
    command: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// One process' shepherd; started by the daemon
    #[command(hide = true, subcommand)]
    Shepherd(Shepherd),
    /// Checkpoints in a shared place; started by mosrun, mosctl and the daemon
    #[command(hide = true, subcommand, name = "shelf")]
    Store(remote_store::Verb),
    /// The parent of a spread job with checkpoints; started by mosrun
    #[command(hide = true)]
    Keep(keeper::KeeperArgs),
    /// Processes of the batch queue
    #[command(hide = true, subcommand)]
    Queue(Queue),
    /// A file system with a chosen device number; started by mount(8)
    #[command(hide = true)]
    Mount(crate::mount::MountArgs),
}

#[derive(Subcommand)]
enum Queue {
    /// The parent of this node's jobs; started by the daemon
    Launcher(queue::launcher::Arguments),
    /// A job that is about to become a guest; started by the launcher
    Gate {
        #[arg(required = true)]
        command: Vec<std::ffi::OsString>,
    },
}

#[derive(Subcommand)]
enum Shepherd {
    /// At the home node
    Home(home::HomeArgs),
    /// At the host node
    Host(host::HostArgs),
    /// The process that becomes shepherds
    ForkServer(fork_server::ForkServerArgs),
    /// The guest's place
    GuestInit,
    /// Beside one at home, while memory comes late
    Guard(watchdog::GuardArgs),
    /// In a pipe of a job that has started again
    Relay(relay::RelayArgs),
    /// Beside the jobs that have checkpoints
    Watcher(watcher::WatcherArgs),
}

/// Entry point of `migd`.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Some(Role::Store(verb)) = cli.command {
        // This process may start a job, which is not to have the daemon's priority.
        if matches!(verb, remote_store::Verb::TakeOver) {
            machine::priority::step_back();
        }
        return remote_store::main(verb);
    }
    if let Some(Role::Keep(args)) = &cli.command {
        return keeper::main(args);
    }
    if let Some(Role::Queue(Queue::Gate { command })) = &cli.command {
        return queue::launcher::gate(command);
    }
    crate::log::start();
    machine::priority::raise();
    // A login has 1,024 descriptors, and a job may have more than that.
    linux::rlimit::raise_files();
    let is_daemon = cli.command.is_none();
    let result = match cli.command {
        Some(Role::Queue(Queue::Launcher(args))) => launcher(args),
        Some(Role::Mount(args)) => crate::mount::main(args),
        None | Some(Role::Store(_) | Role::Keep(_) | Role::Queue(Queue::Gate { .. })) => {
            crate::daemon::main(cli.settings, cli.config)
        }
        Some(Role::Shepherd(Shepherd::ForkServer(_))) => ready().and_then(|()| fork_server::main()),
        Some(Role::Shepherd(Shepherd::GuestInit)) => take_name().and_then(|()| sandbox::main()),
        Some(Role::Shepherd(Shepherd::Guard(args))) => ready().and_then(|()| watchdog::main(&args)),
        Some(Role::Shepherd(Shepherd::Watcher(args))) => ready().and_then(|()| watcher::main(&args)),
        Some(Role::Shepherd(Shepherd::Relay(args))) => relay::main(&args),
        Some(Role::Shepherd(Shepherd::Home(args))) => ready().and_then(|()| home::main(args)),
        Some(Role::Shepherd(Shepherd::Host(args))) => ready().and_then(|()| host::main(args)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if is_daemon => {
            eprintln!("migd: the daemon has not started\n  why:  {}\n  next: {}", why(&error), next(&error));
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("migd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The reason why the daemon has not started. Errors of the key and of the settings name their own causes.
fn why(error: &anyhow::Error) -> String {
    match error.is::<KeyError>() || error.is::<ConfigError>() {
        true => error.to_string(),
        false => advice::why(error.as_ref()),
    }
}

/// Advice for a daemon that has not started.
fn next(error: &anyhow::Error) -> String {
    if let Some(error) = error.downcast_ref::<KeyError>() {
        return error.next();
    }
    let usual = match error.is::<ConfigError>() {
        true => "correct the settings; `migd --help` lists them",
        false => "`mosctl doctor` checks this machine and its settings",
    };
    advice::next(error.as_ref()).unwrap_or(usual).into()
}

/// The launcher has neither the daemon's session nor its name: `pkill migd` must end no job.
fn launcher(arguments: queue::launcher::Arguments) -> anyhow::Result<()> {
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(c"moslauncher")?;
    queue::launcher::main(arguments)
}

fn take_name() -> anyhow::Result<()> {
    Ok(nix::sys::prctl::set_name(crate::node::processes::SHEPHERD)?)
}

/// A shepherd gets a session of its own, because signals to the daemon's process group, such as a terminal's, are not
/// meant for it. It also keeps freed memory: unlike the daemon, it handles megabytes.
fn ready() -> anyhow::Result<()> {
    nix::unistd::setsid()?;
    machine::priority::raise();
    take_name()?;
    linux::heap::keep_freed();
    Ok(())
}
