//! `mosq`: the batch queue's command. Called by the name of a command of Slurm or Grid Engine, it is that command.
//!
//! All three dialects turn their options into one `Draft` of a job, and their lists are made of the same entries.

#![forbid(unsafe_code)]

mod clock;
mod draft;
mod grid_engine;
mod input;
mod native;
mod server;
mod shims;
mod slurm;
mod steps;
mod stop;
mod words;

pub use native::Args;

use queue_api::Text;
use std::process::ExitCode;

/// Entry point of `mosq` and of the links to it.
pub fn main() -> ExitCode {
    let mut words = std::env::args_os().map(Text::from);
    let called = words.next().unwrap_or_default();
    if called.0 == steps::own_pid::NAME.as_bytes() {
        return steps::own_pid::main(words).into();
    }
    match shims::ALL.iter().find(|shim| called.path().file_name().is_some_and(|name| name == shim.0.name)) {
        Some(shim) => shim.run(words).into(),
        None => match native::run(command_line::arguments::parse()) {
            Ok(status) => status.into(),
            Err(stop::Stop::Said(status, text)) => {
                stop::tell(text);
                status.into()
            }
            Err(stop) => command_line::output::fail("mosq", &stop.in_three_parts()),
        },
    }
}

/// The commands of Slurm and Grid Engine, for their man pages.
pub fn shim_commands() -> impl Iterator<Item = clap::Command> {
    shims::ALL.iter().map(|shim| shim.0.for_help())
}

/// Property tests try the same cases in each run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(1);
    proptest::test_runner::Config { rng_seed, failure_persistence: None, ..Default::default() }
}
