//! Writes the man pages and shell completions of all commands, from the commands' own definitions.
//!
//! `manuals FOLDER` lays them out as in `/usr/share`, and prints the commands' names. `manuals FOLDER shims` does that with the
//! man pages of the commands of Slurm and Grid Engine. `tools/debian/build` runs it.

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::ExitCode;

fn commands() -> [Command; 10] {
    [
        loadsim::cli::Arguments::command(),
        checkpoint::cli::Arguments::command(),
        migd::cli::Cli::command(),
        migrate::Args::command(),
        mosctl::Args::command(),
        moslab::cli::Cli::command(),
        mosmon::Args::command(),
        mosps::Args::command(),
        mosq::Args::command(),
        mosrun::Args::command(),
    ]
}

/// The command without its hidden verbs, which only other programs run. Completions would offer them.
fn for_people(command: &Command) -> Command {
    let verbs: Vec<Command> = command.get_subcommands().filter(|verb| !verb.is_hide_set()).cloned().collect();
    let name: &'static str = command.get_name().to_string().leak();
    Command::new(name)
        .version(env!("CARGO_PKG_VERSION"))
        .disable_version_flag(command.is_disable_version_flag_set())
        .disable_help_flag(command.is_disable_help_flag_set())
        .args(command.get_arguments().cloned())
        .groups(command.get_groups().cloned())
        .subcommands(verbs)
}

fn write(command: Command, share: &Path) -> io::Result<()> {
    let name = command.get_name().to_string();
    for (shell, folder, file) in [
        (Shell::Bash, "bash-completion/completions", name.clone()),
        (Shell::Zsh, "zsh/vendor-completions", format!("_{name}")),
        (Shell::Fish, "fish/vendor_completions.d", format!("{name}.fish")),
    ] {
        fs::create_dir_all(share.join(folder))?;
        let mut file = File::create(share.join(folder).join(file))?;
        clap_complete::generate(shell, &mut for_people(&command), &name, &mut file);
    }
    write_page(command, share)
}

fn write_page(command: Command, share: &Path) -> io::Result<()> {
    let name = command.get_name().to_string();
    fs::create_dir_all(share.join("man/man1"))?;
    clap_mangen::generate_to(command, share.join("man/man1"))?;
    println!("{name}");
    Ok(())
}

fn main() -> ExitCode {
    let Some(share) = std::env::args_os().nth(1) else {
        eprintln!("usage: manuals FOLDER [shims]");
        return ExitCode::from(2);
    };
    let written = match std::env::args_os().nth(2).is_some_and(|word| word == "shims") {
        true => mosq::shim_commands().try_for_each(|command| write_page(command, share.as_ref())),
        false => commands().into_iter().try_for_each(|command| write(command, share.as_ref())),
    };
    match written {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("manuals: cannot write into {}: {error}", share.display());
            ExitCode::FAILURE
        }
    }
}
