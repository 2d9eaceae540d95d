//! A job that takes lines on its standard input and answers each with a line, wherever it runs.

use super::cluster::{Asked, Cluster};
use anyhow::{Context, Result, bail, ensure};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};

/// Runs each line as a command, and answers with its status and with the times before and after it.
const SHELL: &str = r#"echo; while read -r line; do
    from=$EPOCHREALTIME; (eval "$line") </dev/null >/dev/null; echo $? $from $EPOCHREALTIME; done"#;

/// A job of node 1 that works in `/srv`. It ends with its input, when this value is dropped.
pub struct Worker<'a> {
    cluster: &'a Cluster,
    job: String,
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl<'a> Worker<'a> {
    /// Starts a program, and waits for its first line.
    pub fn start(cluster: &'a Cluster, command: &[&str]) -> Result<Worker<'a>> {
        let job = format!("worker-{}", cluster.fresh_number());
        let mut start = cluster.exec(1);
        start.args(["env", "-C", "/srv", "LC_ALL=C", "mosrun", "-J", &job]).args(command);
        let mut child = start.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let answers = BufReader::new(child.stdout.take().context("the worker has no output")?);
        let mut worker = Worker { cluster, job, child, answers };
        worker.answer().map(|_| worker)
    }

    /// Starts a shell for [`Worker::time`], on node 1 or 2.
    pub fn shell(cluster: &'a Cluster, node: usize) -> Result<Worker<'a>> {
        let worker = Worker::start(cluster, &["bash", "-c", SHELL])?;
        if node != 1 {
            worker.move_to(node)?;
        }
        Ok(worker)
    }

    /// Moves the job to node 1 or 2.
    pub fn move_to(&self, node: usize) -> Result<Asked> {
        self.cluster.migrate(&self.job, self.cluster.name(node))
    }

    /// Sends a line, and waits for the answer.
    pub fn ask(&mut self, line: &str) -> Result<String> {
        let input = self.child.stdin.as_mut().context("the worker has no input")?;
        input.write_all(format!("{line}\n").as_bytes())?;
        self.answer()
    }

    fn answer(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.answers.read_line(&mut line)? > 0, "the worker has ended");
        Ok(line.trim_end().into())
    }

    /// Has a shell run a command, which must succeed where the shell is. Returns its time, ms.
    pub fn time(&mut self, command: &str) -> Result<f64> {
        let answer = self.ask(command)?;
        let ["0", from, until] = answer.split(' ').collect::<Vec<_>>()[..] else {
            bail!("`{command}` failed")
        };
        ensure!(self.cluster.moves_of(&self.job)?.1 == 0, "`{command}` came home");
        Ok((until.parse::<f64>()? - from.parse::<f64>()?) * 1e3)
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        // This closes the input first.
        let _ = self.child.wait();
    }
}
