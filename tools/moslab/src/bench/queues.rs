//! The two batch queues that are compared, both on node 1: ours, and a Slurm that is started for that.

use super::cluster::Cluster;
use super::stats::median;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use queue_api::client::Client;
use queue_api::{Filter, Launch, Overview, Program, Request, Response, Spec, State};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

/// The folder that the nodes share, in which the jobs run.
pub const SHARED: &str = "/bench";
/// Submits a job that does nothing.
pub const SBATCH: &str = "sbatch -o /dev/null --wrap true";
/// The connections that submit at once. They share the queue's writes to its disk.
const SUBMITTERS: u64 = 32;

/// Times commands in node 1.
pub struct Timer<'a> {
    cluster: &'a Cluster,
    /// What the shell does first, to reach the queue.
    prelude: String,
}

impl Timer<'_> {
    /// Runs a shell's command line as a work of `queue.sh`. Returns the median of its times, ms.
    pub fn ms(&self, work: &str, count: u64, line: &str) -> Result<f64> {
        let script =
            format!("{}; cd {SHARED} && exec bash /srv/queue.sh {work} {count} {line}", self.prelude);
        let output = self.cluster.exec(1).args(["sh", "-c", &script]).output()?;
        ensure!(
            output.status.success(),
            "`{line}` failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let text = String::from_utf8_lossy(&output.stdout);
        let micros: Vec<f64> = text.lines().map(str::parse).collect::<Result<_, _>>()?;
        Ok(median(&micros).with_context(|| format!("`{line}` has no time"))? / 1e3)
    }
}

/// Our queue. Only node 1 takes jobs, as Slurm has only that.
pub struct Ours<'a> {
    /// It finds our commands under Slurm's names.
    pub timer: Timer<'a>,
}

impl<'a> Ours<'a> {
    /// Starts the queue, and runs a first job.
    pub fn start(cluster: &'a Cluster) -> Result<Ours<'a>> {
        std::fs::write(cluster.file("queue.sh"), include_str!("programs/queue.sh"))?;
        let timer = Timer { cluster, prelude: "PATH=/srv/shims:$PATH".into() };
        let drain = format!("mosctl drain {}", cluster.name(2));
        for line in [&drain, "mosq shims /srv/shims", "mosq submit --wait -o /dev/null true"] {
            timer.ms("each", 1, line)?;
        }
        Ok(Ours { timer })
    }

    fn connect(&self) -> Result<Client> {
        Ok(Client::connect(Some(&self.timer.cluster.socket(1)))?)
    }

    fn overview(&self) -> Result<Overview> {
        let Response::Overview(overview) = self.connect()?.call(&Request::Overview)? else {
            bail!("the queue tells no overview")
        };
        Ok(overview)
    }

    /// The number of CPUs that jobs get.
    pub fn cpus(&self) -> Result<u32> {
        let (nodes, name) = (self.overview()?.nodes, self.timer.cluster.name(1));
        Ok(nodes.iter().find(|node| node.name == name).context("the queue lacks its own node")?.cpus.1)
    }

    /// The number of tasks that wait.
    pub fn waiting(&self) -> Result<u64> {
        Ok(self.overview()?.queues.iter().map(|queue| queue.pending).sum())
    }

    /// Fails if a task so far has ended otherwise than well.
    pub fn check(&self) -> Result<()> {
        let states =
            vec![State::Failed, State::Cancelled, State::Timeout, State::OutOfMemory, State::NodeFail];
        let failed = self.connect()?.list(Filter { states, ended_since_ms: Some(0), ..Filter::default() })?;
        ensure!(failed.is_empty(), "{} tasks have failed, such as {:?}", failed.len(), failed[0]);
        Ok(())
    }

    /// Submits so many jobs of `true`. Commands would take minutes for that.
    pub fn fill(&self, jobs: u64, spec: &Spec) -> Result<()> {
        let launch = Launch {
            program: Program::Command(vec!["true".into()]),
            folder: SHARED.into(),
            submit_folder: SHARED.into(),
            environment: vec!["PATH=/usr/bin:/bin".into()],
            stdout: "/dev/null".into(),
            ..Launch::default()
        };
        let request = &Request::Submit(Box::new(spec.clone()), Box::new(launch));
        let clients: Vec<Client> = (0..SUBMITTERS).map(|_| self.connect()).collect::<Result<_>>()?;
        std::thread::scope(|scope| {
            let start = |(first, mut client): (u64, Client)| {
                scope.spawn(move || {
                    (first..jobs)
                        .step_by(SUBMITTERS as usize)
                        .try_for_each(|_| client.call(request).map(drop))
                })
            };
            let threads = Vec::from_iter((0..).zip(clients).map(start));
            threads
                .into_iter()
                .try_for_each(|thread| Ok(thread.join().ok().context("a submitter has panicked")??))
        })
    }

    /// The resident memory of the daemon that serves the queue, MB.
    pub fn daemon_mb(&self) -> Result<f64> {
        let pid = getsockopt(self.connect()?.stream(), PeerCredentials)?.pid();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
        Ok(kib.context("the daemon's memory is not told")?.trim().parse::<f64>()? * 1024.0 / 1e6)
    }
}

/// A Slurm that runs. It ends with this value.
pub struct Slurm<'a> {
    /// It finds Slurm's commands.
    pub timer: Timer<'a>,
    script: Child,
}

impl<'a> Slurm<'a> {
    /// The programs that it needs.
    pub const PROGRAMS: [&'static str; 4] =
        ["/usr/sbin/slurmctld", "/usr/sbin/slurmd", "/usr/sbin/munged", "/usr/bin/sbatch"];

    /// Starts it with so many CPUs. Its state is on the same disk as ours.
    pub fn start(cluster: &'a Cluster, cpus: u32) -> Result<Slurm<'a>> {
        std::fs::create_dir(cluster.file("slurm"))?;
        std::fs::write(cluster.file("slurm/slurm.sh"), include_str!("programs/slurm.sh"))?;
        let prelude = "export SLURM_CONF=/srv/slurm/slurm.conf PATH=/usr/bin:$PATH".to_string();
        let mut command = cluster.exec(1);
        command.args(["sh", "-c", &format!("{prelude}; cd /srv/slurm && exec bash slurm.sh {cpus}")]);
        let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let said = script.stdout.take().and_then(|said| BufReader::new(said).lines().next());
        let slurm = Slurm { timer: Timer { cluster, prelude }, script };
        ensure!(said.transpose()?.as_deref() == Some("ready"), "Slurm does not start");
        // Its first job waits for seconds.
        slurm.timer.ms("all", 1, SBATCH)?;
        Ok(slurm)
    }

    /// Ends it. Fails if one of its jobs has.
    pub fn end(mut self) -> Result<()> {
        ensure!(self.script.wait()?.success(), "a job of Slurm's has failed");
        Ok(())
    }
}

impl Drop for Slurm<'_> {
    fn drop(&mut self) {
        // `wait` closes the script's input first.
        let _ = self.script.wait();
    }
}
