//! The options by which `sbatch`, `srun` and `salloc` describe a job.

use super::gpus;
use crate::clock;
use crate::draft::Draft;
use crate::input::options::{Given, Line, Table};
use crate::input::values;
use crate::stop::Stop;
use api::{node_list, quantity};
use queue_api::variables::CLUSTER;
use queue_api::{Condition, Memory, Text};

pub const OPTIONS: Table = &[
    ("account|A=", "The project to which the job's use is added"),
    ("begin|b=", "The earliest start: 18:00, 2027-01-31T18:00, now+1hour"),
    ("chdir|workdir|D=", "The working directory"),
    ("clusters|cluster|M=", "Only this cluster, `mos`"),
    ("comment=", "A remark"),
    ("constraint|C=", "Classes that each node must have, joined by &"),
    ("cpus-per-task|c=", "CPUs for each rank"),
    ("dependency|d=", "after, afterok, afternotok, afterany or aftercorr with :JOB, or singleton"),
    ("exclude|x=", "Not on these nodes"),
    ("exclusive?", "All CPUs and GPUs of its nodes"),
    ("gres=", "Counted resources on each node: gpu:2, gpu:h200:2"),
    ("hold|H", "Wait for `scontrol release`"),
    ("job-name|J=", "The job's name"),
    ("mem=", "Memory on each node, in MiB without a unit"),
    ("mem-per-cpu=", "Memory for each CPU"),
    ("nice?", "Start later than your other jobs"),
    ("nodelist|w=", "On these nodes"),
    ("nodes|N=", "The number of nodes, or a range"),
    ("ntasks|n=", "The number of ranks"),
    ("ntasks-per-node|tasks-per-node=", "The most ranks on one node"),
    ("partition|p=", "The queue"),
    ("quiet|Q", "Print only errors"),
    ("signal=", "[B:]SIGNAL[@SECONDS] before the time limit, to the ranks or with B: to the script"),
    ("time|t=", "The time limit: minutes, minutes:seconds, hours:minutes:seconds, days-hours"),
];

/// Those of `sbatch` and `srun`.
pub const STREAMS: Table = &[
    ("error|e=", "The file for standard error"),
    ("export=", "ALL, NONE, or the variables to pass on: NAME or NAME=VALUE"),
    ("input|i=", "The file for standard input"),
    ("open-mode=", "append or truncate"),
    ("output|o=", "The file for standard output, with %j %A %a %x %u %N %n %t %s"),
];

pub const HARMLESS: &str = "acctg-freq= contiguous cores-per-socket= cpu-freq= delay-boot= distribution|m= \
    extra-node-info|B= get-user-env? gpu-freq= gres-flags= hint= mail-type= mail-user= mem-bind= network= \
    no-kill|k? ntasks-per-core= ntasks-per-socket= oversubscribe|s prefer= profile= propagate? qos|q= \
    sockets-per-node= spread-job switches= threads-per-core= time-min= tmp= use-min-nodes verbose|v \
    wait-all-nodes= wckey=";

pub const REFUSED: &str = "bb= bbf= cluster-constraint= container= core-spec|S= deadline= gid= \
    gpus-per-socket= licenses|L= mcs-label= mincpus= nodefile|F= overcommit|O power= \
    priority= reboot reservation= thread-spec= uid=";

/// The variables that stand for options, each behind a command's prefix.
pub const VARIABLES: &str = "ACCOUNT:account CLUSTERS:clusters CONSTRAINT:constraint EXCLUSIVE:exclusive \
    CPUS_PER_GPU:cpus-per-gpu GPU_BIND:gpu-bind GPUS:gpus NTASKS_PER_GPU:ntasks-per-gpu \
    GPUS_PER_NODE:gpus-per-node GPUS_PER_TASK:gpus-per-task GRES:gres JOB_NAME:job-name MEM_PER_CPU:mem-per-cpu \
    MEM_PER_GPU:mem-per-gpu MEM_PER_NODE:mem PARTITION:partition RESERVATION:reservation SIGNAL:signal TIMELIMIT:time";

/// Reads a time limit, s. A number alone is minutes. Absent: there is none.
pub fn time_limit(text: &str) -> Result<Option<u64>, String> {
    let secs = match text.trim().to_ascii_lowercase().as_str() {
        "infinite" | "unlimited" | "-1" => 0,
        minutes if minutes.parse::<f64>().is_ok() => values::seconds(&format!("{minutes}m"))?,
        other => values::seconds(other)?,
    };
    Ok(Some(secs).filter(|secs| *secs > 0))
}

/// Reads a size. A number alone is MiB.
pub fn size(text: &str) -> Result<u64, String> {
    if text.trim().parse::<f64>().is_ok() {
        quantity::size(&format!("{text}M"))
    } else {
        quantity::size(text)
    }
}

/// Reads the name of a cluster, of which there is one.
pub fn cluster(name: &str) -> Result<(), String> {
    if [CLUSTER, "all"].contains(&name) { Ok(()) } else { Err(format!("the only cluster is `{CLUSTER}`")) }
}

fn classes(text: &str) -> Result<Vec<String>, String> {
    if text.contains(['|', '[', '*', '(']) {
        return Err("only classes that are joined by & are supported by this queue".into());
    }
    Ok(values::items(&text.replace('&', ",")).map(String::from).collect())
}

fn queue(text: &str) -> Result<String, String> {
    if text.contains(',') {
        Err("a choice of partitions is not supported by this queue".into())
    } else {
        Ok(text.into())
    }
}

/// Applies the options of a job. Those that only one command knows are left to it.
pub fn apply(line: &Line, draft: &mut Draft) -> Result<(), Stop> {
    line.given.iter().try_for_each(|given| apply_one(given, draft))?;
    let needs = &mut draft.spec.resources;
    if needs.nodes.is_none() && !needs.on.is_empty() {
        let count = needs.ranks.unwrap_or(u32::MAX).min(needs.on.len() as u32);
        needs.nodes = Some((count, count));
    }
    if let Some((ranks, (least, most))) = needs.ranks.zip(needs.nodes) {
        needs.nodes = Some((least.min(ranks), most.min(ranks)));
    }
    needs.classes = line.read("constraint", classes)?.unwrap_or_default();
    line.read("gres", |list| values::add_counted(needs, list))?;
    gpus::apply(line, needs)?;
    if let Some(given) = line.last("export") {
        export(&given.value, draft);
    }
    gpus::export(line, draft);
    Ok(())
}

fn apply_one(given: &Given, draft: &mut Draft) -> Result<(), Stop> {
    let Draft { spec, launch } = draft;
    let needs = &mut spec.resources;
    let named = || Some(given.text()).filter(|text| !text.is_empty());
    let file =
        || if given.value.0.eq_ignore_ascii_case(b"none") { "/dev/null".into() } else { given.value.clone() };
    match given.name {
        "account" => spec.account = named(),
        "array" => spec.array = Some(given.read(str::parse)?),
        "begin" => spec.begin_ms = Some(given.read(clock::coming)?),
        "chdir" => draft.work_in(&given.value),
        "clusters" => given.read(cluster)?,
        "comment" => spec.comment = named(),
        "cpus-per-task" => needs.cpus_per_rank = Some(given.read(values::count)?),
        "dependency" => {
            (spec.after, spec.after_any_one) =
                given.read(|text| values::dependencies(text, Condition::Any))?
        }
        "error" => launch.stderr = Some(file()),
        "exclude" => needs.not_on = given.read(node_list::expand)?,
        "exclusive" if named().is_some() => {
            return Err(given.wrong("only the plain option is supported by this queue"));
        }
        "exclusive" => needs.exclusive = true,
        "hold" => spec.hold = true,
        "input" => launch.stdin = Some(file()),
        "job-name" => spec.name = given.text(),
        "kill-on-invalid-dep" => spec.cancel_if_never = given.read(|text| choice(text, "yes", "no"))?,
        "mem" => needs.memory = Some(Memory::PerNode(given.read(size)?)),
        "mem-per-cpu" => needs.memory = Some(Memory::PerCpu(given.read(size)?)),
        "mem-per-gpu" => needs.memory = Some(Memory::PerGpu(given.read(size)?)),
        "nice" => spec.nice = if named().is_some() { given.read(values::number)? } else { 100 },
        "no-requeue" | "requeue" => spec.no_requeue = given.name == "no-requeue",
        "nodelist" => needs.on = given.read(node_list::expand)?,
        "nodes" => needs.nodes = Some(given.read(values::range)?),
        "ntasks" => needs.ranks = Some(given.read(values::count)?),
        "ntasks-per-node" => needs.ranks_per_node = Some(given.read(values::count)?),
        "open-mode" => launch.append = given.read(|text| choice(text, "append", "truncate"))?,
        "output" => launch.stdout = file(),
        "partition" => spec.queue = Some(given.read(queue)?).filter(|name| !name.is_empty()),
        "signal" => {
            let text = given.text();
            let (flags, rest) = text.split_once(':').unwrap_or(("", &text));
            spec.warning = Some(given.read(|_| values::warning(rest, flags.contains(['B', 'b'])))?);
        }
        "time" => needs.time_secs = given.read(time_limit)?,
        _ => {}
    }
    Ok(())
}

/// Whether a word begins the first of two, and not the second.
fn choice(text: &str, first: &str, second: &str) -> Result<bool, String> {
    let begins = |word: &str| !text.is_empty() && word.starts_with(&text.to_ascii_lowercase());
    if begins(first) || begins(second) {
        Ok(begins(first))
    } else {
        Err(format!("it is {first} or {second}"))
    }
}

fn export(list: &Text, draft: &mut Draft) {
    let mut quote = None;
    // Commas in quotes belong to a value.
    let is_between = |byte: &u8| {
        if matches!(byte, b'"' | b'\'') && quote.is_none_or(|open| open == *byte) {
            quote = quote.xor(Some(*byte));
        }
        *byte == b',' && quote.is_none()
    };
    let mut words = Vec::from_iter(list.0.split(is_between).map(|word| Text(word.into())));
    if !words.iter().any(|word| word.0.eq_ignore_ascii_case(b"all")) {
        draft.keep_few_variables();
    }
    words.retain(|word| {
        !["all", "none", "nil", ""].iter().any(|key| word.0.eq_ignore_ascii_case(key.as_bytes()))
    });
    draft.export(&words);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::sbatch::SYNTAX;

    fn job(words: &str) -> Result<Draft, Stop> {
        let mut draft = Draft::default();
        draft.set(["HOME=/h", "SECRET=1"].map(Text::from));
        apply(&SYNTAX.read(words.split(' ').map(Text::from))?, &mut draft).map(|()| draft)
    }

    #[test]
    fn numbers_alone_are_minutes_and_mebibytes() {
        let limits =
            ["5", "0:03", "1-12", "2:00:00", "0", "UNLIMITED"].map(|text| time_limit(text).expect(text));
        assert_eq!(limits, [Some(300), Some(3), Some(129_600), Some(7200), None, None]);
        assert_eq!(["100", "2G", "954MB", "0"].map(size), [100 << 20, 2 << 30, 954 << 20, 0].map(Ok));
    }

    #[test]
    fn the_last_option_wins() {
        let spec =
            job("--mem 1G --mem-per-cpu=5 -N2 -G4 -C a&b --signal=B:USR2@30 -w n[1-3]").expect("read").spec;
        let needs = spec.resources;
        assert_eq!((needs.memory, needs.nodes), (Some(Memory::PerCpu(5 << 20)), Some((2, 2))));
        assert_eq!((needs.gpus.total, needs.classes.len(), needs.on.len()), (Some(4), 2, 3));
        assert_eq!(spec.warning, Some(queue_api::Warning { signal: 12, before_secs: 30, to_script: true }));
    }

    #[test]
    fn only_the_named_variables_are_exported() {
        let variables =
            |words| Vec::from_iter(job(words).expect("read").launch.environment.iter().map(Text::to_string));
        assert_eq!(variables("--export=A='1,2',B=3"), ["HOME=/h", "A='1,2'", "B=3"]);
        assert_eq!(variables("--export=NONE --export=ALL,SECRET=2"), ["HOME=/h", "SECRET=2"]);
    }

    #[test]
    fn what_would_change_the_result_is_refused_by_name() {
        for words in [
            "--constraint=a|b",
            "--partition=a,b",
            "--gpus=a:1,b:1",
            "--gpu-bind=near",
            "--licenses=x",
            "--gpus-per-node=2 --gres=gpu:1",
        ] {
            let why = job(words).expect_err(words).in_three_parts().why;
            assert!(why.contains(words.split('=').next().expect("a name")), "{why}");
        }
    }
}
