//! Measures the batch queue against Slurm and `xargs`. Slurm gets fewer jobs, so rates and times per job are compared.

use super::{Session, balancer};
use crate::bench::plan::Topic;
use crate::bench::queues::{Ours, SBATCH, Slurm, Timer};
use crate::bench::results::Measure;
use crate::bench::stats::{median, ratio};
use anyhow::{Result, ensure};
use queue_api::Spec;

/// The most runs of the parts that take seconds.
const MOST_RUNS: u32 = 3;
/// The tasks of each array that fills the queue.
const ARRAY: u64 = 1000;
/// What is compared with Slurm.
const AGAINST_SLURM: [&str; 4] = ["array", "start", "separate jobs", "list"];

/// The amount of work. Of a pair, the first is ours and the second is Slurm's.
struct Sizes {
    array: (u64, u64),
    separate: (u64, u64),
    listed: (u64, u64),
    /// The tasks that wait at last: the listed jobs, and arrays.
    waiting: u64,
    /// The runs of a command that takes milliseconds.
    samples: u64,
}

const FULL: Sizes = Sizes {
    array: (10_000, 500),
    separate: (1000, 300),
    listed: (100_000, 3000),
    waiting: 1_000_000,
    samples: 21,
};
const SHORT: Sizes =
    Sizes { array: (100, 6), separate: (20, 6), listed: (1000, 50), waiting: 10_000, samples: 3 };

/// The two queues, and how much they are to do.
struct Rivals<'a> {
    ours: &'a Ours<'a>,
    slurm: Option<&'a Timer<'a>>,
    sizes: &'a Sizes,
    runs: u32,
}

/// Makes all measures.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure =
        Measure::new(Topic::Queue, "the batch queue on one node, with its state on disk, beside Slurm");
    let (ours, sizes) = (Ours::start(session.cluster)?, if session.plan.short { &SHORT } else { &FULL });
    let has_slurm = Slurm::PROGRAMS.iter().all(|program| balancer::has(session, program).unwrap_or(false));
    if !has_slurm {
        let reason = "Slurm is missing: Debian's slurmctld, slurmd, slurm-client and munge";
        eprintln!("moslab: queue: {reason}");
        AGAINST_SLURM
            .iter()
            .for_each(|part| session.skip(Topic::Queue, &format!("{part} against Slurm"), reason.into()));
    }
    let slurm = has_slurm.then(|| Slurm::start(session.cluster, ours.cpus()?)).transpose()?;
    let runs = session.plan.repeat.min(MOST_RUNS);
    let rivals = Rivals { ours: &ours, slurm: slurm.as_ref().map(|slurm| &slurm.timer), sizes, runs };
    rivals.array(&mut measure)?;
    rivals.start(&mut measure)?;
    rivals.separate(&mut measure)?;
    ours.check()?;
    let squeue_us = rivals.slurm.map(|slurm| squeue_us_per_job(slurm, sizes)).transpose()?;
    slurm.map(Slurm::end).transpose()?;
    backlog(&ours, sizes, squeue_us, &mut measure)?;
    Ok(measure)
}

/// The ratio of two figures, if both were measured.
fn against(value: Option<f64>, by: Option<f64>) -> Option<f64> {
    ratio(value?, by?)
}

/// Jobs a second, if `runs` of a command line submit so many in all.
fn rate(timer: &Timer<'_>, jobs: u64, runs: u64, line: &str) -> Result<f64> {
    Ok(jobs as f64 * 1e3 / timer.ms("all", runs, line)?)
}

impl Rivals<'_> {
    /// The median of each of the figures that a turn gives.
    fn in_turns<const N: usize>(
        &self,
        name: &str,
        turn: impl Fn() -> Result<[Option<f64>; N]>,
    ) -> Result<[Option<f64>; N]> {
        eprintln!("moslab: queue: {name}, {} times", self.runs);
        let turns: Vec<_> = (0..self.runs).map(|_| turn()).collect::<Result<_>>()?;
        Ok(std::array::from_fn(|at| median(turns.iter().filter_map(|turn| turn[at]))))
    }

    fn array(&self, measure: &mut Measure) -> Result<()> {
        let ((tasks, of_slurm), timer) = (self.sizes.array, &self.ours.timer);
        let name = format!("array of {tasks} `true`");
        let submit = format!("mosq submit --wait -a 1-{tasks} -o /dev/null true");
        let xargs = format!("sh -c 'seq {tasks} | xargs -n1 -P{} true'", self.ours.cpus()?);
        let per_s = |line| anyhow::Ok(Some(tasks as f64 * 1e3 / timer.ms("each", 1, line)?));
        let [ours, xargs, slurm] = self.in_turns(&name, || {
            let slurm =
                self.slurm.map(|slurm| rate(slurm, of_slurm, 1, &format!("{SBATCH} --array 1-{of_slurm}")));
            Ok([per_s(&submit)?, per_s(&xargs)?, slurm.transpose()?])
        })?;
        measure.row(&name).value("per_s", ours).value("slurm_per_s", slurm).value("xargs_per_s", xargs);
        measure.want_at_least(format!("{name}: rate ÷ that of `xargs -P`"), against(ours, xargs), 0.7);
        measure.want_at_least(format!("{name}: rate ÷ Slurm's"), against(ours, slurm), 25.0);
        Ok(())
    }

    fn start(&self, measure: &mut Measure) -> Result<()> {
        let name = "from `mosq submit` to the job's start";
        let ms = |timer: &Timer<'_>, line| timer.ms("starts", self.sizes.samples, line);
        let [ours, srun] = self.in_turns(name, || {
            let srun = self.slurm.map(|slurm| ms(slurm, "srun -Q -n1")).transpose()?;
            Ok([Some(ms(&self.ours.timer, "mosq submit --wait")?), srun])
        })?;
        measure.row(name).value("time_ms", ours).value("slurm_ms", srun);
        measure.want(format!("{name} ÷ the time of `srun`"), against(ours, srun), 0.25);
        Ok(())
    }

    fn separate(&self, measure: &mut Measure) -> Result<()> {
        let (jobs, of_slurm) = self.sizes.separate;
        let name = format!("{jobs} separate `sbatch`, end to end");
        let [ours, slurm] = self.in_turns(&name, || {
            let slurm = self.slurm.map(|slurm| rate(slurm, of_slurm, of_slurm, SBATCH)).transpose()?;
            Ok([Some(rate(&self.ours.timer, jobs, jobs, SBATCH)?), slurm])
        })?;
        measure.row(&name).value("per_s", ours).value("slurm_per_s", slurm);
        measure.want_at_least(format!("{name}: rate ÷ Slurm's"), against(ours, slurm), 5.0);
        Ok(())
    }
}

/// What each waiting job adds to the time of Slurm's `squeue`, µs. Its start does not count, as it lists fewer jobs than we do.
fn squeue_us_per_job(slurm: &Timer<'_>, sizes: &Sizes) -> Result<f64> {
    let jobs = sizes.listed.1;
    eprintln!("moslab: queue: Slurm's list of {jobs} jobs");
    let empty_ms = slurm.ms("each", sizes.samples, "squeue")?;
    slurm.ms("each", jobs, &format!("{SBATCH} --hold"))?;
    let full_ms = slurm.ms("each", sizes.samples, "squeue")?;
    // The few jobs of a short run add less than the noise.
    Ok((full_ms - empty_ms).max(full_ms / 10.0) * 1e3 / jobs as f64)
}

/// Measures a queue whose jobs wait for the CPUs of one that does not end.
fn backlog(ours: &Ours<'_>, sizes: &Sizes, squeue_us: Option<f64>, measure: &mut Measure) -> Result<()> {
    let (timer, jobs, tasks) = (&ours.timer, sizes.listed.0, sizes.waiting);
    eprintln!("moslab: queue: {jobs} waiting jobs, and arrays up to {tasks} tasks");
    timer.ms("each", 1, &format!("mosq submit -c {} -o /dev/null sleep infinity", ours.cpus()?))?;
    let submission_ms = || timer.ms("each", 5 * sizes.samples, "mosq submit -o /dev/null true");
    let (few_ms, spec) = (submission_ms()?, Spec { name: "true".into(), ..Spec::default() });
    ours.fill(jobs.saturating_sub(ours.waiting()?), &spec)?;
    for command in ["mosq list", "squeue"] {
        let ms = timer.ms("each", MOST_RUNS.into(), command)?;
        let (name, us) = (format!("`{command}` of {jobs} waiting jobs"), Some(ms * 1e3 / jobs as f64));
        measure
            .row(&name)
            .value("time_ms", Some(ms))
            .value("per_job_us", us)
            .value("slurm_per_job_us", squeue_us);
        if command == "mosq list" {
            measure.want(
                format!("{name}: time per job ÷ that of Slurm's `squeue`"),
                against(us, squeue_us),
                0.5,
            );
        }
    }
    let array = Some(format!("1-{ARRAY}").parse().map_err(anyhow::Error::msg)?);
    ours.fill((tasks - jobs) / ARRAY, &Spec { array, ..spec })?;
    let waiting = ours.waiting()?;
    ensure!(waiting == tasks, "{waiting} tasks wait, and not {tasks}");
    let (name, many_ms) = (format!("{tasks} waiting tasks"), submission_ms()?);
    let memory_mb = Some(ours.daemon_mb()?);
    measure
        .row(&name)
        .value("daemon_mb", memory_mb)
        .value("submit_ms", Some(many_ms))
        .value("submit_to_few_ms", Some(few_ms));
    measure.want(format!("{name}, {jobs} of them in no array: the daemon's memory, MB"), memory_mb, 500.0);
    measure.want(format!("{name}: time of a submission ÷ that with few"), ratio(many_ms, few_ms), 1.1);
    Ok(())
}
