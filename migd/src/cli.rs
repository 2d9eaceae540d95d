//! The command line of `migd`: the daemon, and (hidden) the shepherds it starts.

use clap::{Parser, Subcommand};
use migration::{fork_server, home, host, sandbox, watchdog};
use setup::config::Settings;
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
}

/// Entry point of `migd`.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_env("MIGD_LOG").unwrap_or_else(|_| "info".into()),
        )
        .init();
    migration::priority::raise();
    let result = match cli.command {
        None => crate::daemon::main(cli.settings, cli.config),
        Some(Role::Shepherd(Shepherd::ForkServer(_))) => ready().and_then(|()| fork_server::main()),
        Some(Role::Shepherd(Shepherd::GuestInit)) => sandbox::main(),
        Some(Role::Shepherd(Shepherd::Guard(args))) => ready().and_then(|()| watchdog::main(&args)),
        Some(Role::Shepherd(Shepherd::Home(args))) => ready().and_then(|()| home::main(args)),
        Some(Role::Shepherd(Shepherd::Host(args))) => ready().and_then(|()| host::main(args)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("migd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// A shepherd gets a session of its own, because signals to the daemon's process group, such as a terminal's, are not
/// meant for it. It also keeps freed memory: unlike the daemon, it handles megabytes.
fn ready() -> anyhow::Result<()> {
    nix::unistd::setsid()?;
    linux::heap::keep_freed();
    Ok(())
}
