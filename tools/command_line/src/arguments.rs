//! The part of the command line that all tools share: the daemon's socket, `--json`, and the error for arguments that
//! were not understood.

use api::client::Client;
use api::{ApiError, ErrorKind};
use clap::Parser;
use clap::error::ErrorKind as ClapError;
use std::path::PathBuf;

const NOT_UNDERSTOOD: &str = "the command line was not understood";

/// How to reach the daemon, and how to print.
#[derive(Debug, Clone, clap::Args)]
pub struct Common {
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    #[command(flatten)]
    pub socket: Socket,
}

/// How to reach the daemon.
#[derive(Debug, Clone, clap::Args)]
pub struct Socket {
    /// The daemon's socket [default: $MIGD_SOCKET, else /run/migd/migd.sock]
    #[arg(long, value_name = "PATH", global = true)]
    pub socket: Option<PathBuf>,
}

impl Socket {
    /// Connects to the daemon.
    pub fn connect(&self) -> Result<Client, ApiError> {
        Client::connect(self.socket.as_deref())
    }
}

/// Returns the arguments. On `--help`, `--version` or an error, prints the text and ends the program; exit code 2 is
/// for errors.
pub fn parse<A: Parser>() -> A {
    let error = match A::try_parse() {
        Ok(args) => return args,
        Err(error) => error,
    };
    let tool = A::command().get_name().to_string();
    let error = match error.kind() {
        ClapError::DisplayHelp | ClapError::DisplayVersion => {
            // `print` is clap's own way to honour NO_COLOR and terminals.
            let code = i32::from(error.print().is_err());
            std::process::exit(code)
        }
        // clap's message is the whole help here. Only its list of verbs is advice.
        ClapError::DisplayHelpOnMissingArgumentOrSubcommand => {
            let next = format!("name one of {}", verbs(&error.to_string()));
            crate::output::error(ErrorKind::Usage, NOT_UNDERSTOOD, "it has no verb", &next)
        }
        _ => misunderstood(&tool, &error.to_string()),
    };
    crate::output::report(&tool, &error);
    std::process::exit(ErrorKind::Usage.exit_code())
}

/// The verbs that a help text lists.
fn verbs(help: &str) -> String {
    let list =
        help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    // A description that goes on in the next line is indented further.
    let names =
        list.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).filter(|name| !name.is_empty());
    names.collect::<Vec<_>>().join(", ")
}

/// Splits clap's message into the three parts of our errors.
fn misunderstood(tool: &str, message: &str) -> ApiError {
    let mut lines = message.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.next().unwrap_or_default();
    let mut why = first.strip_prefix("error: ").unwrap_or(first).to_string();
    let mut usage = None;
    for line in lines {
        if let Some(found) = line.strip_prefix("Usage: ") {
            usage = Some(found.to_string());
        } else if usage.is_none() && !line.starts_with("For more information") {
            why.push(' ');
            why.push_str(line);
        }
    }
    let next = match usage {
        Some(usage) => format!("usage: {usage}; `{tool} --help` tells more"),
        None => format!("`{tool} --help` tells what can be said"),
    };
    crate::output::error(ErrorKind::Usage, NOT_UNDERSTOOD, &why, &next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Parser)]
    #[command(name = "probe")]
    struct Probe {
        #[command(flatten)]
        _common: Common,
        _what: String,
    }

    #[test]
    fn the_verbs_are_found_in_the_help() {
        let verb = |name| clap::Command::new(name).about("a long description ".repeat(9));
        let mut command = clap::Command::new("probe").term_width(60).subcommands([verb("up"), verb("down")]);
        assert_eq!(verbs(&command.render_help().to_string()), "up, down, help");
    }

    #[test]
    fn what_clap_says_becomes_three_parts() {
        for words in [&["probe"][..], &["probe", "--jsno", "x"], &["probe", "a", "b"]] {
            let message = Probe::try_parse_from(words).expect_err("wrong").to_string();
            let error = misunderstood("probe", &message);
            assert!(!error.why.is_empty() && !error.why.starts_with("error:"), "{error:?}");
            assert!(error.next.contains("usage: probe"), "{error:?}");
            assert_eq!(error.kind.exit_code(), 2);
        }
    }
}
