//! A victim as the benchmark handles it: its kind, its start, its output and its end.

use super::cluster::{Cluster, signal};
use super::memory::{Kind, PAGE};
use super::record::Record;
use crate::wait;
use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use serde::Serialize;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, ExitStatus};
use std::time::Duration;

/// Time that a victim may take to fill its memory, to change some of it, or to check all of it.
pub const PATIENCE: Duration = Duration::from_mins(2);
/// Interval at which a quiet victim wakes up, µs.
const QUIET_TICK_US: u64 = 10_000;
/// Interval at which a victim reads its clock, µs.
const TICK_US: u64 = 200;
/// Closes the descriptors that the benchmark's caller has left open: a pipe to a stranger cannot be in a checkpoint.
const CLOSE_OTHERS: &str = r#"for fd in $(ls /proc/$$/fd); do [ $fd -gt 2 ] && eval "exec $fd>&-"; done"#;
const PYTHON: &str = concat!(include_str!("programs/victim.py"), include_str!("programs/heap.py"));
const SQLITE: &str = concat!(include_str!("programs/victim.py"), include_str!("programs/database.py"));

/// The program that runs as a victim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// `moslab __victim` with memory of this kind.
    Synthetic(Kind),
    /// `python3` with many objects.
    Python,
    /// `sqlite3` with a database in memory.
    Sqlite,
}

impl std::fmt::Display for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Content::Synthetic(kind) => kind.fmt(f),
            Content::Python => f.pad("python3"),
            Content::Sqlite => f.pad("sqlite3"),
        }
    }
}

impl Serialize for Content {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// A kind of victim.
#[derive(Debug, Clone, Serialize)]
pub struct Spec {
    /// The program, and the contents of its memory.
    pub memory: Content,
    /// Size of the memory, MiB.
    pub size_mib: u64,
    /// Bytes in pages that the victim writes to, millions a second.
    pub dirty_mb_per_s: u64,
    /// Number of threads that write.
    pub threads: u32,
    /// The victim computes all the time.
    #[serde(skip)]
    pub busy: bool,
    /// The victim hardly wakes up. Its clock tells little, and its CPU time is next to nothing.
    #[serde(skip)]
    pub quiet: bool,
}

impl Spec {
    /// A victim with one thread that writes to no page.
    pub fn new(memory: Content, size_mib: u64) -> Spec {
        Spec { memory, size_mib, dirty_mb_per_s: 0, threads: 1, busy: false, quiet: false }
    }

    /// A victim that is `moslab __victim`.
    pub fn synthetic(kind: Kind, size_mib: u64) -> Spec {
        Spec::new(Content::Synthetic(kind), size_mib)
    }

    /// The same kind of victim with less memory, for a twin.
    pub fn at_most(&self, mib: u64) -> Spec {
        Spec { size_mib: self.size_mib.min(mib), ..self.clone() }
    }

    /// The contents for the raw copy with which the victim is compared.
    pub fn raw_kind(&self) -> Kind {
        match self.memory {
            Content::Synthetic(kind) => kind,
            Content::Python | Content::Sqlite => Kind::Random,
        }
    }

    fn script(&self) -> Option<(&'static str, &'static str)> {
        match self.memory {
            Content::Synthetic(_) => None,
            Content::Python => Some(("heap.py", PYTHON)),
            Content::Sqlite => Some(("database.py", SQLITE)),
        }
    }

    /// The command line that starts such a victim.
    pub fn command(&self, seed: u64) -> String {
        let Spec { memory, size_mib, dirty_mb_per_s, threads, .. } = self;
        if let Some((script, _)) = self.script() {
            return format!("python3 /srv/{script} {size_mib} {seed}");
        }
        let pages = dirty_mb_per_s * 1_000_000 / PAGE as u64;
        let tick = if self.quiet { QUIET_TICK_US } else { TICK_US };
        let busy = if self.busy { " --busy" } else { "" };
        format!(
            "moslab __victim {size_mib} {memory} --dirty {pages} --threads {threads} --tick {tick} --seed {seed}{busy}"
        )
    }
}

impl std::fmt::Display for Spec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} MiB {}", self.size_mib, self.memory)?;
        if matches!(self.memory, Content::Synthetic(_)) {
            write!(f, ", {} MB/s", self.dirty_mb_per_s)?;
        }
        if self.threads > 1 { write!(f, ", {} threads", self.threads) } else { Ok(()) }
    }
}

/// A running victim.
pub struct Subject<'a> {
    cluster: &'a Cluster,
    /// `moslab exec`, which passes signals on to the victim, and ends as the victim does.
    child: Child,
    output: PathBuf,
    /// Name of the job.
    pub job: String,
    /// PID of the victim in node 1.
    pub pid: i32,
}

impl<'a> Subject<'a> {
    /// Starts a victim as a job that can move.
    pub fn start(cluster: &'a Cluster, spec: &Spec) -> Result<Subject<'a>> {
        Subject::begin(cluster, spec, Some(""))?.when_ready(spec)
    }

    /// Starts a victim as a job with these options of `mosrun`, and a twin that no daemon knows. Returns when both are ready.
    pub fn start_with_twin(
        cluster: &'a Cluster,
        spec: &Spec,
        options: &str,
        twin: &Spec,
    ) -> Result<[Subject<'a>; 2]> {
        let subject = Subject::begin(cluster, spec, Some(options))?;
        let twin_of = Subject::begin(cluster, twin, None)?;
        Ok([subject.when_ready(spec)?, twin_of.when_ready(twin)?])
    }

    /// `options`: those of `mosrun`. Without them, the victim is no job.
    fn begin(cluster: &'a Cluster, spec: &Spec, options: Option<&str>) -> Result<Subject<'a>> {
        let seed = cluster.fresh_number();
        let job = format!("victim-{seed}");
        let output = cluster.file(&format!("{job}.out"));
        if let Some((name, text)) = spec.script() {
            fs::write(cluster.file(name), text)?;
        }
        fs::write(&output, b"")?;
        let start = options.map_or_else(String::new, |options| format!("mosrun -J {job} {options} "));
        let command = format!("exec {start}{} >> /srv/{job}.out", spec.command(seed));
        let child = cluster.exec(1).args(["bash", "-c", &format!("{CLOSE_OTHERS}; {command}")]).spawn()?;
        Ok(Subject { cluster, child, output, job, pid: 0 })
    }

    fn when_ready(mut self, spec: &Spec) -> Result<Subject<'a>> {
        let said = self.await_word("ready").with_context(|| format!("a victim of {spec} did not start"))?;
        self.pid = said.trim().parse().context("the victim's PID")?;
        Ok(self)
    }

    /// The rest of the first line of output that begins with this word.
    fn word(&self, word: &str) -> Result<Option<String>> {
        let text = fs::read_to_string(&self.output)?;
        // An incomplete line does not count.
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        Ok(lines.filter_map(|line| line.strip_prefix(word)).next().map(str::to_string))
    }

    fn await_word(&mut self, word: &str) -> Result<String> {
        let said = wait::until(PATIENCE, 10, || {
            self.word(word).transpose().or_else(|| {
                let status = self.child.try_wait().ok()??;
                Some(Err(anyhow::anyhow!("the victim ended with {status} and did not say {word:?}")))
            })
        });
        said.with_context(|| format!("the victim has not said {word:?} within {PATIENCE:?}"))?
    }

    /// Makes the victim change 5 % of its pages, and waits until it has.
    pub fn change(&mut self) -> Result<()> {
        signal(&self.child, Signal::SIGUSR1);
        self.await_word("changed").map(drop)
    }

    /// Resident memory of the victim at home, bytes.
    pub fn rss_bytes(&self) -> Result<u64> {
        let path = self.cluster.proc_folder(1).join(format!("{}/statm", self.pid));
        let statm = fs::read_to_string(&path).with_context(|| format!("{}", path.display()))?;
        let pages: u64 = statm.split_ascii_whitespace().nth(1).context("no resident pages")?.parse()?;
        Ok(pages * PAGE as u64)
    }

    /// Ends the victim. Returns an error if its memory has wrong contents.
    pub fn end(mut self) -> Result<Record> {
        signal(&self.child, Signal::SIGTERM);
        let status = self.await_end(PATIENCE)?;
        let said = self.word("record ")?;
        let said = said.with_context(|| format!("the victim ended with {status} and told nothing"))?;
        let record: Record = serde_json::from_str(&said).context("the victim's last words")?;
        match &record.wrong {
            Some(wrong) => bail!("the victim's memory is not what it should be: {wrong}"),
            None if !status.success() => bail!("the victim ended with {status}"),
            None => Ok(record),
        }
    }

    fn await_end(&mut self, patience: Duration) -> Result<ExitStatus> {
        let status = wait::until(patience, 10, || self.child.try_wait().transpose());
        Ok(status.with_context(|| format!("the victim has not ended within {patience:?}"))??)
    }
}

impl Drop for Subject<'_> {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // SIGQUIT is a signal that the victim does not handle. If it still runs after that, the lab's end kills it.
            signal(&self.child, Signal::SIGQUIT);
            let _ = self.await_end(Duration::from_secs(5));
        }
        let _ = fs::remove_file(&self.output);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_is_a_command_and_words() {
        let spec = Spec { dirty_mb_per_s: 5, threads: 16, ..Spec::synthetic(Kind::HalfZero, 64) };
        assert_eq!(spec.to_string(), "64 MiB half_zero, 5 MB/s, 16 threads");
        assert_eq!(
            spec.command(9),
            "moslab __victim 64 half_zero --dirty 1220 --threads 16 --tick 200 --seed 9"
        );
        assert_eq!(Spec::new(Content::Python, 32).command(9), "python3 /srv/heap.py 32 9");
        assert_eq!(spec.at_most(16).size_mib, 16);
    }
}
