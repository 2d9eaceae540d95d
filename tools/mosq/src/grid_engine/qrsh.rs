//! `qrsh`: runs a command in the foreground, or with `-inherit` on a node of the enclosing job.

use super::job;
use crate::draft::{self, Draft};
use crate::input::options::{Line, Syntax};
use crate::server;
use crate::steps::{self, Input, Plan};
use crate::stop::{Ending, Stop};
use queue_api::Dialect;

pub const SYNTAX: Syntax = Syntax {
    name: "qrsh",
    about: "Run a command or a shell through the queue, with Grid Engine's options",
    dialect: Dialect::GridEngine,
    operands: "[NODE] [COMMAND] [ARGUMENT]...",
    options: &[
        job::CHANGEABLE,
        job::OPTIONS,
        &[
            ("inherit", "Inside a job: run the command on NODE, which is one of the job's"),
            ("noshell", "Start the command without a shell"),
            ("nostdin", "Give the command no input"),
            ("pty=", "y: give the command a terminal"),
        ],
    ],
    harmless: &[job::HARMLESS, "b= now= verbose"],
    refused: &[job::REFUSED],
};

pub fn main(mut line: Line) -> Ending {
    let mut words = std::mem::take(&mut line.operands);
    let node = (line.has("inherit") && !words.is_empty()).then(|| words.remove(0).to_string());
    let command = match words.is_empty() {
        true if line.has("inherit") => return Err(Stop::Usage("-inherit needs a node and a command".into())),
        true => vec![steps::shell(), "-l".into()],
        false if line.has("noshell") => words.clone(),
        false => super::by_shell(None, &words),
    };
    let draft =
        if node.is_some() { Draft::new(Dialect::GridEngine) } else { Draft::of_new_job(Dialect::GridEngine) };
    let mut plan = Plan::new("qrsh", draft?, command);
    plan.has_terminal = line.read("pty", job::yes)?.unwrap_or(words.is_empty());
    if line.has("nostdin") {
        plan.input = Input::None;
    }
    // A job of many slots starts its command once.
    plan.is_single = true;
    let name = words.first().cloned().unwrap_or("QRLOGIN".into());
    if let Some(node) = node {
        plan.draft.name_after(&name);
        let inside = draft::enclosing().ok_or(Stop::Usage("-inherit works only inside a job".into()))?;
        line.given.retain(|given| given.name == "v");
        job::export(&line, &mut plan.draft);
        plan.draft.spec.resources.on = vec![node];
        return steps::inside(&plan, &inside);
    }
    super::begin_at_home(&line, &mut plan.draft);
    job::apply(&line, &mut plan.draft)?;
    job::export(&line, &mut plan.draft);
    plan.draft.name_after(&name);
    if line.has("hold_jid") {
        plan.draft.spec.after = job::dependencies(&line, &mut server::connect()?)?;
    }
    steps::as_new_job(plan)
}
