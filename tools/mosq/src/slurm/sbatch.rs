//! `sbatch`: submits a script.

use super::{job, terms};
use crate::draft::Draft;
use crate::input::options::{Line, Syntax};
use crate::input::script::{self, Script};
use crate::server;
use crate::stop::{Ending, Stop, tell};
use api::{ApiError, ErrorKind};
use command_line::output;
use queue_api::client::Client;
use queue_api::{Dialect, Entry, Exit};

/// What a directive begins with.
pub const PREFIX: &str = "#SBATCH";

pub const SYNTAX: Syntax = Syntax {
    name: "sbatch",
    about: "Submit a script to the queue, with Slurm's options and #SBATCH lines",
    dialect: Dialect::Slurm,
    operands: "[SCRIPT] [ARGUMENT]...",
    options: &[
        job::OPTIONS,
        super::gpus::OPTIONS,
        job::STREAMS,
        &[
            ("array|a=", "A task for each index: 1-200, 0-90:10, 1-200%20"),
            ("kill-on-invalid-dep=", "yes: cancel the job if its dependencies can no longer come true"),
            ("no-requeue", "Fail if the node is lost"),
            ("parsable", "Print only the job's number"),
            ("requeue", "Start again if the node is lost"),
            ("test-only", "Only check the job, and tell when it could start"),
            ("wait|W", "Wait for the job, and end with its status"),
            ("wrap=", "Run this line of the shell instead of a script"),
        ],
    ],
    harmless: &[job::HARMLESS, "ignore-pbs"],
    refused: &[job::REFUSED, "batch= export-file="],
};

const VARIABLES: &str = "ARRAY_INX:array ERROR:error EXPORT:export INPUT:input NO_REQUEUE:no-requeue \
    OPEN_MODE:open-mode OUTPUT:output REQUEUE:requeue WAIT:wait";

pub fn main(mut line: Line) -> Ending {
    let failed = |why: String| Stop::Said(1, format!("sbatch: error: {why}"));
    let (path, arguments) =
        line.operands.split_first().map_or((None, vec![]), |(path, rest)| (Some(path.clone()), rest.into()));
    let script = match (line.last("wrap"), &path) {
        (Some(_), Some(_)) => {
            return Err(failed("--wrap takes the place of a script and its arguments".into()));
        }
        (Some(wrap), None) => Script::of_line(&wrap.value.0),
        (None, _) => {
            let name = path.clone().unwrap_or("/dev/stdin".into());
            let unreadable = |error| failed(format!("Unable to open file {name}\nsbatch: error: {error}"));
            Script::new(&script::bytes_of(path.as_ref()).map_err(unreadable)?, path.as_ref())?
        }
    };
    let interpreter = script.interpreter().ok_or_else(|| {
        failed("This does not look like a batch script: its first line must name an interpreter, as in #!/bin/sh".into())
    })?;
    let default_name = path.unwrap_or(if line.has("wrap") { "wrap" } else { "sbatch" }.into());
    line.put_behind(SYNTAX.read_variables("SBATCH_", job::VARIABLES)?);
    line.put_behind(SYNTAX.read_variables("SBATCH_", VARIABLES)?);
    if !line.has("wrap") {
        line.put_behind(script.directives(PREFIX, &SYNTAX)?);
    }
    let mut draft = Draft::of_new_job(Dialect::Slurm)?;
    job::apply(&line, &mut draft)?;
    draft.name_after(&default_name);
    draft.output_by_default("slurm");
    draft.launch.program = script.into_program(interpreter, &arguments);

    let mut client = server::connect()?;
    draft.spec.may_be_too_wide = !line.has("test-only");
    if line.has("test-only") {
        let entry = draft.forecast(&mut client).map_err(|error| rejected(&mut client, &draft, error))?;
        let (time, nodes) =
            (terms::time(entry.expected_ms, "Unknown"), terms::or_null(Some(server::nodes_of(&entry))));
        let Entry { job, cpus, queue, .. } = entry;
        tell(format!(
            "sbatch: Job {job} to start at {time} using {cpus} processors on nodes {nodes} in partition {queue}"
        ));
        return Ok(0);
    }
    let job = draft.submit(&mut client).map_err(|error| rejected(&mut client, &draft, error))?;
    if line.has("parsable") {
        output::line(&job.to_string());
    } else if !line.has("quiet") {
        output::line(&format!("Submitted batch job {job}"));
    }
    if !line.has("wait") {
        return Ok(0);
    }
    let ended = client.wait(&server::whole(job))?;
    Ok(if matches!(ended.exit, Some(Exit::Signal(_))) { 1 } else { server::status_of(&ended) })
}

/// The queue's reason, and then the line by which scripts tell one kind of failure from another.
fn rejected(client: &mut Client, draft: &Draft, error: ApiError) -> Stop {
    let (why, kind) = match (error.kind, server::unknown_queue(client, &draft.spec)) {
        (_, Some(name)) => {
            (format!("invalid partition specified: {name}"), "Invalid partition name specified")
        }
        (ErrorKind::Usage, _) if !draft.spec.after.is_empty() => (error.why, "Job dependency problem"),
        (ErrorKind::Refused, _) => (error.why, "Requested node configuration is not available"),
        _ => return error.into(),
    };
    Stop::Said(1, format!("sbatch: error: {why}\nsbatch: error: Batch job submission failed: {kind}"))
}
