//! The environment variables that tell a job where it runs.

use crate::{Launch, Placement, Spec, Text};

/// The variables of a task's program, each as `NAME=VALUE`. `node`: the place among its shares of the node on which the program
/// runs, unless that is the submitter's shell. `script`: the path of the copy of its script. `host_file`: the path of the file with
/// [`host_file`], which a job of Grid Engine gets.
pub fn of_task(
    placement: &Placement,
    spec: &Spec,
    launch: &Launch,
    node: Option<usize>,
    script: Option<&Text>,
    host_file: Option<&Text>,
) -> Vec<Text> {
    let _ = (spec, launch, node, script, host_file);
    vec![format!("MOSQ_JOB={}", placement.task.job).into()]
}

/// The contents of Grid Engine's `PE_HOSTFILE`.
pub fn host_file(placement: &Placement, spec: &Spec) -> String {
    let queue = spec.queue.as_deref().unwrap_or_default();
    let line = |share: &crate::Share| format!("{0} {1} {queue}@{0} UNDEFINED\n", share.node, share.cpus);
    placement.shares.iter().map(line).collect()
}
