//! The environment variables that tell a job where it runs.
//!
//! Every job gets those that begin with `MOSQ_`. They hold all that a step needs, so that it starts without the queue's server:
//! see [`Inside`]. A job of Slurm or Grid Engine also gets the variables that its scripts and MPI libraries read.

use crate::gpus::GpuId;
use crate::pattern::{self, Values};
use crate::{Dialect, Launch, Memory, Placement, Share, Spec, TaskId, Text};
use api::node_list;
use std::fmt::Display;

/// The name of every cluster, for scripts that ask for one.
pub const CLUSTER: &str = "mos";
/// Grid Engine's name for the machines.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "lx-arm64" } else { "lx-amd64" };

/// The variable to which the starter of a process adds its PID.
pub const OWN_PID: &str = "SLURM_TASK_PID=";

/// Slurm counts a job without a time limit as one that ends after a year, s.
const UNLIMITED_SECS: u64 = 365 * 86_400;

/// A list of `NAME=VALUE`.
#[derive(Debug, Default)]
pub struct Variables(pub Vec<Text>);

impl Variables {
    /// Adds a variable under each of these names, which spaces separate.
    pub fn set(&mut self, names: &str, value: impl Display) {
        self.0.extend(names.split(' ').map(|name| format!("{name}={value}").into()));
    }

    /// The same, if there is a value.
    pub fn set_some(&mut self, names: &str, value: Option<impl Display>) {
        value.into_iter().for_each(|value| self.set(names, value));
    }

    /// Adds a variable whose value need not be UTF-8.
    pub fn set_bytes(&mut self, name: &str, value: &Text) {
        self.0.push(Text([name.as_bytes(), b"=", &value.0].concat()));
    }

    /// Adds what Slurm tells a script and a rank alike of the node on which it runs.
    pub fn set_slurm_node(&mut self, place: usize, share: &Share) {
        self.set("SLURMD_NODENAME SLURM_TOPOLOGY_ADDR", &share.node);
        self.set("SLURM_TOPOLOGY_ADDR_PATTERN", "node");
        self.set("SLURM_CPUS_ON_NODE", share.cpus);
        self.set("SLURM_NODEID", place);
        // Launchers start all processes with this nice value.
        self.set("SLURM_PRIO_PROCESS", 0);
        self.0.push(OWN_PID.into());
    }
}

/// The variables of a task's program, each as `NAME=VALUE`. `node`: the place among its shares of the node on which the program
/// runs, unless that is the submitter's shell. `script`: the path of the copy of its script. `host_file`: the path of the file with
/// [`host_file`], which a job of Grid Engine gets. `scratch`: its private folder.
pub fn of_task(
    placement: &Placement,
    spec: &Spec,
    launch: &Launch,
    node: Option<usize>,
    script: Option<&Text>,
    host_file: Option<&Text>,
    scratch: Option<&Text>,
) -> Vec<Text> {
    let here = node.and_then(|at| Some((at, placement.shares.get(at)?)));
    let (task, mut all) = (Task { placement, spec, launch, here }, Variables::default());
    task.native(&mut all);

    match launch.dialect {
        Dialect::Native => {}
        Dialect::Slurm => task.slurm(&mut all),
        Dialect::GridEngine => task.grid_engine(&mut all, script, host_file, scratch),
    }
    all.0
}

struct Task<'a> {
    placement: &'a Placement,
    spec: &'a Spec,
    launch: &'a Launch,
    here: Option<(usize, &'a Share)>,
}

impl Task<'_> {
    fn each(&self, figure: fn(&Share) -> u32) -> impl Iterator<Item = u32> {
        self.placement.shares.iter().map(figure)
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.placement.shares.iter().map(|share| share.node.as_str())
    }

    fn native(&self, all: &mut Variables) {
        let Task { placement, spec, launch, here } = *self;
        let shares = placement.shares.iter().map(|it| format!("{}:{}:{}", it.node, it.ranks, it.cpus));
        all.set("MOSQ_JOB", placement.task.job);
        all.set_some("MOSQ_INDEX", placement.task.index);
        all.set("MOSQ_NUMBER", placement.number);
        all.set("MOSQ_NAME", &spec.name);
        all.set("MOSQ_USER", &placement.user.1);
        all.set_some("MOSQ_QUEUE", spec.queue.as_ref());
        all.set("MOSQ_RESTARTS", placement.restarts);
        all.set("MOSQ_NODES", Vec::from_iter(self.names()).join(","));
        all.set("MOSQ_RANKS", self.each(|share| share.ranks).sum::<u32>());
        all.set("MOSQ_SHARES", Vec::from_iter(shares).join(","));
        let has_gpus = placement.shares.iter().any(|share| !share.gpus.is_empty());
        let gpus = placement.shares.iter().map(|share| gpus_of(share, spec.resources.gpus.kind.as_deref()));
        all.set_some("MOSQ_GPUS", has_gpus.then(|| Vec::from_iter(gpus).join(",")));
        all.set("MOSQ_SHARED", u8::from(placement.is_shared));
        all.set("MOSQ_SUBMIT_NODE", &placement.submit_node);
        all.set_some("MOSQ_ADDRESS", placement.address);
        all.set_bytes("MOSQ_SUBMIT_DIR", &launch.submit_folder);
        all.set_some("MOSQ_NODE", here.map(|(_, share)| &share.node));
        all.set_some("MOSQ_CPUS", here.map(|(_, share)| share.cpus));
    }

    fn slurm(&self, all: &mut Variables) {
        let Task { placement, spec, launch, here } = *self;
        let needs = &spec.resources;
        all.set("SLURM_CLUSTER_NAME", CLUSTER);
        all.set("SLURM_JOB_ID SLURM_JOBID", placement.number);
        all.set("SLURM_JOB_NAME", &spec.name);
        all.set("SLURM_JOB_UID", placement.user.0);
        all.set("SLURM_JOB_GID", placement.gid);
        all.set("SLURM_JOB_USER", &placement.user.1);
        all.set("SLURM_JOB_QOS", "normal");
        all.set_some("SLURM_JOB_ACCOUNT", spec.account.as_ref());
        all.set_some("SLURM_JOB_PARTITION", spec.queue.as_ref());
        all.set("SLURM_JOB_NODELIST SLURM_NODELIST", node_list::compress(self.names()));
        all.set("SLURM_JOB_NUM_NODES SLURM_NNODES", placement.shares.len());
        all.set("SLURM_JOB_CPUS_PER_NODE", repeated(self.each(|share| share.cpus)));
        // Without a number of ranks, MPI libraries may start one on each CPU.
        let follows_gpus = needs.gpus.per_rank.or(needs.gpus.ranks_per_gpu).is_some();
        let has_ranks = needs.ranks.or(needs.ranks_per_node).is_some() || follows_gpus;
        let places = placement.shares.iter().map(|share| match has_ranks {
            true => share.ranks,
            false => (share.cpus / needs.cpus_per_rank.unwrap_or(1).max(1)).max(1),
        });
        all.set("SLURM_TASKS_PER_NODE", repeated(places));
        all.set_some("SLURM_NTASKS SLURM_NPROCS", has_ranks.then(|| self.each(|it| it.ranks).sum::<u32>()));
        all.set_some("SLURM_NTASKS_PER_NODE", needs.ranks_per_node);
        all.set_some("SLURM_CPUS_PER_TASK", needs.cpus_per_rank);
        match needs.memory {
            Some(Memory::PerNode(bytes)) => all.set("SLURM_MEM_PER_NODE", bytes.div_ceil(1 << 20)),
            Some(Memory::PerCpu(bytes)) => all.set("SLURM_MEM_PER_CPU", bytes.div_ceil(1 << 20)),
            Some(Memory::PerGpu(bytes)) => all.set("SLURM_MEM_PER_GPU", bytes.div_ceil(1 << 20)),
            None => {}
        }
        let started = placement.started_ms / 1000;
        all.set("SLURM_JOB_START_TIME", started);
        all.set("SLURM_JOB_END_TIME", started + needs.time_secs.unwrap_or(UNLIMITED_SECS));
        all.set_bytes("SLURM_SUBMIT_DIR", &launch.submit_folder);
        all.set("SLURM_SUBMIT_HOST", &placement.submit_node);
        all.set_some("SLURM_RESTART_COUNT", Some(placement.restarts).filter(|count| *count > 0));
        all.set_some("SLURM_OPEN_MODE", launch.append.then_some("a"));
        if let Some((index, array)) = placement.task.index.zip(spec.array.as_ref()) {
            let (first, last, step) = array.indices.bounds().unwrap_or((index, index, 1));
            all.set("SLURM_ARRAY_JOB_ID", placement.task.job);
            all.set("SLURM_ARRAY_TASK_ID", index);
            all.set("SLURM_ARRAY_TASK_COUNT", array.indices.len());
            all.set("SLURM_ARRAY_TASK_MIN", first);
            all.set("SLURM_ARRAY_TASK_MAX", last);
            all.set("SLURM_ARRAY_TASK_STEP", step);
        }
        let Some((at, share)) = here else { return };
        all.set("ENVIRONMENT", "BATCH");
        all.set("HOSTNAME", &share.node);
        all.set("SLURM_NODE_ALIASES", "(null)");
        all.set_slurm_node(at, share);
        all.set("SLURM_PROCID SLURM_LOCALID SLURM_GTIDS", 0);
        if !share.gpus.is_empty() {
            all.set("SLURM_GPUS_ON_NODE", share.gpus.len());
            all.set(
                "SLURM_JOB_GPUS",
                Vec::from_iter(share.gpus.iter().map(|it| it.number.to_string())).join(","),
            );
        }
    }

    fn grid_engine(
        &self,
        all: &mut Variables,
        script: Option<&Text>,
        host_file: Option<&Text>,
        scratch: Option<&Text>,
    ) {
        let Task { placement, spec, launch, here } = *self;
        all.set("ARC SGE_ARCH", ARCHITECTURE);
        all.set("ENVIRONMENT", "BATCH");
        all.set("JOB_ID", placement.task.job);
        all.set("JOB_NAME REQUEST", &spec.name);
        all.set("NHOSTS NQUEUES", placement.shares.len());
        all.set("NSLOTS", self.each(|share| share.cpus).sum::<u32>());
        all.set("RESTARTED", u8::from(placement.restarts > 0));
        all.set("SGE_ACCOUNT", spec.account.as_deref().unwrap_or("sge"));
        all.set("SGE_CELL", "default");
        all.set("SGE_O_HOST", &placement.submit_node);
        all.set_some("QUEUE", spec.queue.as_ref());
        all.set_some("HOSTNAME", here.map(|(_, share)| &share.node));
        all.set_bytes("SGE_CWD_PATH", &launch.folder);
        scratch.into_iter().for_each(|path| all.set_bytes("SGE_JOB_SPOOL_DIR", path));
        all.set_bytes("SGE_O_WORKDIR", &launch.submit_folder);
        script.into_iter().for_each(|path| all.set_bytes("JOB_SCRIPT", path));
        host_file.into_iter().for_each(|path| all.set_bytes("PE_HOSTFILE", path));
        let node = here.map_or(("", 0), |(at, share)| (share.node.as_str(), at as u32));
        let values = Values::of(placement, &spec.name, node);
        let path = |file: &Text| launch.folder.path().join(pattern::expand(file, &values).path()).into();
        all.set_bytes("SGE_STDIN_PATH", &launch.stdin.as_ref().map_or("/dev/null".into(), path));
        all.set_bytes("SGE_STDOUT_PATH", &path(&launch.stdout));
        all.set_bytes("SGE_STDERR_PATH", &path(launch.stderr.as_ref().unwrap_or(&launch.stdout)));
        match placement.task.index.zip(spec.array.as_ref().and_then(|array| array.indices.bounds())) {
            Some((index, (first, last, step))) => {
                all.set("SGE_TASK_ID", index);
                all.set("SGE_TASK_FIRST", first);
                all.set("SGE_TASK_LAST", last);
                all.set("SGE_TASK_STEPSIZE", step);
            }
            None => all.set("SGE_TASK_ID SGE_TASK_FIRST SGE_TASK_LAST SGE_TASK_STEPSIZE", "undefined"),
        }
    }
}

/// The GPUs of a share for its steps: `2:h200+3:h200`. If the type that the job has asked for is a class of the node, they all have that.
fn gpus_of(share: &Share, asked: Option<&str>) -> String {
    let class = asked.filter(|asked| !share.gpus.iter().any(|gpu| gpu.kind.eq_ignore_ascii_case(asked)));
    let gpus = share.gpus.iter().map(|gpu| format!("{}:{}", gpu.number, class.unwrap_or(&gpu.kind)));
    Vec::from_iter(gpus).join("+")
}

/// Reads the result of [`gpus_of`].
fn read_gpus(text: &str) -> Option<Vec<GpuId>> {
    let gpu = |text: &str| {
        let (number, kind) = text.split_once(':')?;
        Some(GpuId { number: number.parse().ok()?, kind: kind.into(), ..GpuId::default() })
    };
    text.split_terminator('+').map(gpu).collect()
}

/// A figure for each node, as Slurm writes them: `2(x3),1`.
pub fn repeated(figures: impl IntoIterator<Item = u32>) -> String {
    let figures = Vec::from_iter(figures);
    let runs = figures.chunk_by(u32::eq).map(|run| match run.len() {
        1 => run[0].to_string(),
        count => format!("{}(x{count})", run[0]),
    });
    Vec::from_iter(runs).join(",")
}

/// The contents of Grid Engine's `PE_HOSTFILE`.
pub fn host_file(placement: &Placement, spec: &Spec) -> String {
    let queue = spec.queue.as_deref().unwrap_or_default();
    let line = |share: &Share| format!("{0} {1} {queue}@{0} UNDEFINED\n", share.node, share.cpus);
    placement.shares.iter().map(line).collect()
}

/// Whether a variable of this name describes the job or step that has it. It would be stale in a job that this one submits.
pub fn describes_a_job(name: &[u8]) -> bool {
    const BEGINNINGS: &str = "MOSQ_ SGE_O_ SGE_STD SGE_TASK_ SLURM_ARRAY_ SLURM_CPUS_ SLURM_GPU SLURM_JOB SLURM_MEM_PER_ \
        SLURM_NODE SLURM_NTASKS SLURM_STEP SLURM_SUBMIT_ SLURM_TASK SLURM_TOPOLOGY_";
    const NAMES: &str = "ARC CUDA_VISIBLE_DEVICES ENVIRONMENT HOSTNAME JOB_ID JOB_NAME JOB_SCRIPT NHOSTS NQUEUES \
        NSLOTS PE PE_HOSTFILE QUEUE REQUEST RESTARTED ROCR_VISIBLE_DEVICES SGE_ACCOUNT SGE_ARCH SGE_CELL SGE_CWD_PATH SGE_JOB_SPOOL_DIR \
        SLURMD_NODENAME SLURM_CLUSTER_NAME SLURM_EXPORT_ENV SLURM_GTIDS SLURM_LAUNCH_NODE_IPADDR \
        SLURM_LOCALID SLURM_NNODES SLURM_NPROCS SLURM_OPEN_MODE SLURM_PRIO_PROCESS SLURM_PROCID SLURM_RESTART_COUNT \
        SLURM_UMASK TMPDIR";
    BEGINNINGS.split(' ').any(|beginning| name.starts_with(beginning.as_bytes()))
        || NAMES.split(' ').any(|known| name == known.as_bytes())
}

/// What a process knows of the task in which it runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inside {
    /// Its shares have only their nodes, ranks, CPUs, and the numbers and types of their GPUs. Its user has only a name, and the time
    /// of its start is unknown.
    pub placement: Placement,
    /// The job's name.
    pub name: String,
    /// The node on which the process runs. Absent: it is in the submitter's shell.
    pub node: Option<String>,
}

impl Inside {
    /// Reads the variables of [`of_task`]. Absent: the process is in no job.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Option<Inside> {
        let share = |text: &str| {
            let mut fields = text.rsplitn(3, ':');
            let (cpus, ranks) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
            Some(Share { node: fields.next()?.into(), ranks, cpus, ..Share::default() })
        };
        let number = |name| variable(name)?.parse::<u32>().ok();
        let mut shares: Vec<Share> = variable("MOSQ_SHARES")?.split(',').map(share).collect::<Option<_>>()?;
        for (share, gpus) in shares.iter_mut().zip(variable("MOSQ_GPUS").unwrap_or_default().split(',')) {
            share.set_gpus(read_gpus(gpus)?);
        }
        let placement = Placement {
            number: variable("MOSQ_NUMBER")?.parse().ok()?,
            task: TaskId { job: variable("MOSQ_JOB")?.parse().ok()?, index: number("MOSQ_INDEX") },
            restarts: number("MOSQ_RESTARTS").unwrap_or_default(),
            shares,
            submit_node: variable("MOSQ_SUBMIT_NODE")?,
            is_shared: number("MOSQ_SHARED")? == 1,
            user: (0, variable("MOSQ_USER").unwrap_or_default()),
            gid: 0,
            address: variable("MOSQ_ADDRESS").and_then(|text| text.parse().ok()),
            started_ms: 0,
        };
        Some(Inside {
            placement,
            name: variable("MOSQ_NAME").unwrap_or_default(),
            node: variable("MOSQ_NODE"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn placement() -> Placement {
        let share =
            |node: &str, ranks| Share { node: node.into(), ranks, cpus: 2 * ranks, ..Share::default() };
        let mut with_gpus = share("n2", 2);
        with_gpus
            .set_gpus([1, 3].map(|number| GpuId { number, kind: "t4".into(), ..GpuId::default() }).into());
        Placement {
            task: TaskId { job: 12, index: Some(4) },
            number: 15,
            restarts: 1,
            shares: vec![share("n1", 2), with_gpus, share("big", 1)],
            submit_node: "login".into(),
            is_shared: true,
            user: (0, "ann".into()),
            gid: 0,
            address: Some([10, 0, 0, 1].into()),
            started_ms: 0,
        }
    }

    fn variables(dialect: Dialect) -> BTreeMap<String, String> {
        let mut spec = Spec { name: "a=b".into(), array: "2-10:2".parse().ok(), ..Spec::default() };
        (spec.resources.ranks, spec.resources.cpus_per_rank) = (Some(5), Some(2));
        let launch = Launch { dialect, folder: "/d".into(), stdout: "o%A.%a".into(), ..Launch::default() };
        let all = of_task(
            &placement(),
            &spec,
            &launch,
            Some(1),
            Some(&"/s".into()),
            Some(&"/h".into()),
            Some(&"/t".into()),
        );
        let pair =
            |text: &Text| text.to_string().split_once('=').map(|(name, value)| (name.into(), value.into()));
        all.iter().filter_map(pair).collect()
    }

    #[test]
    fn a_step_finds_its_task_in_the_variables() {
        let all = variables(Dialect::Native);
        let inside = Inside { placement: placement(), name: "a=b".into(), node: Some("n2".into()) };
        assert_eq!(Inside::read(|name| all.get(name).cloned()), Some(inside));
        assert!(all.keys().all(|name| name.starts_with("MOSQ_")));
        assert_eq!(Inside::read(|_| None), None);
    }

    #[test]
    fn each_dialect_has_its_own_and_none_is_passed_on() {
        let slurm = "SLURM_JOBID=15 SLURM_NODELIST=n[1-2],big SLURM_TASKS_PER_NODE=2(x2),1 SLURM_NTASKS=5 \
            SLURM_NODEID=1 SLURM_JOB_GPUS=1,3 SLURM_JOB_END_TIME=31536000 SLURM_ARRAY_JOB_ID=12 SLURM_ARRAY_TASK_STEP=2";
        let grid_engine =
            "JOB_ID=12 NSLOTS=10 SGE_TASK_ID=4 SGE_STDERR_PATH=/d/o12.4 PE_HOSTFILE=/h RESTARTED=1";
        for (dialect, wanted) in [(Dialect::Slurm, slurm), (Dialect::GridEngine, grid_engine)] {
            let all = variables(dialect);
            for (name, value) in wanted.split(' ').filter_map(|pair| pair.split_once('=')) {
                assert_eq!(all[name], value, "{name}");
            }
            assert_eq!(all.keys().find(|name| !describes_a_job(name.as_bytes())), None);
        }
        assert!(!describes_a_job(b"PERL5LIB") && !describes_a_job(b"SLURM_CONF"));
    }
}
