//! `mosq run`.

use super::submit::Needs;
use crate::draft::{self, Draft};
use crate::steps::{self, Input, Plan};
use crate::stop::Ending;
use command_line::arguments::Common;
use queue_api::{Dialect, Text};
use std::ffi::OsString;
use std::io::{self, IsTerminal};

#[derive(Debug, clap::Args)]
pub struct Run {
    #[command(flatten)]
    needs: Needs,
    /// Who gets standard input: all, none, or the number of a rank. Or a file that each rank reads
    #[arg(short, long, value_name = "WHO", default_value = "all")]
    input: OsString,
    /// Begin each line of output with its rank
    #[arg(short, long)]
    label: bool,
    /// End all ranks when one fails
    #[arg(short = 'K', long)]
    kill_on_bad_exit: bool,
    /// Give rank 0 a terminal [default: if it is the only rank, and this command runs on one]
    #[arg(long)]
    pty: bool,
    /// Give it none
    #[arg(long, conflicts_with = "pty")]
    no_pty: bool,
    /// A program and its arguments. Each rank finds its number in $MOSQ_RANK
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

impl Run {
    pub fn run(self, common: &Common) -> Ending {
        let command = Vec::from_iter(self.command.into_iter().map(Text::from));
        let mut plan = Plan::new("mosq", Draft::new(Dialect::Native)?, command);
        plan.gpus.is_count_given = self.needs.names_devices();
        self.needs.apply(&mut plan.draft)?;
        plan.draft.name_after(&plan.command[0]);
        plan.socket = common.socket.socket.clone();
        plan.input = Text::from(self.input).into();
        plan.has_labels = self.label;
        plan.ends_at_failure = self.kill_on_bad_exit;
        plan.has_terminal = self.pty;
        let launch = &plan.draft.launch;
        let is_plain =
            !self.label && plan.input == Input::All && launch.stdout.0.is_empty() && launch.stderr.is_none();
        plan.has_terminal_if_alone =
            is_plain && !self.no_pty && io::stdout().is_terminal() && io::stderr().is_terminal();
        match draft::enclosing() {
            Some(inside) => steps::inside(&plan, &inside),
            None => steps::as_new_job(plan),
        }
    }
}
