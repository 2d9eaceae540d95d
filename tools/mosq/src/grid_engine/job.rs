//! The options by which `qsub`, `qrsh` and `qalter` describe a job.

use crate::draft::Draft;
use crate::input::options::{Given, Line, Table};
use crate::input::values;
use crate::stop::Stop;
use crate::{clock, server};
use api::{ApiError, quantity};
use chrono::NaiveDateTime;
use queue_api::client::Client;
use queue_api::variables::Variables;
use queue_api::{Array, Condition, Dependency, Filter, Memory, Resources, Spec, TaskId, Text, Warning};

/// Those that `qalter` has too.
pub const CHANGEABLE: Table = &[
    ("A|P=", "The project to which the job's use is added"),
    ("a=", "The earliest start: [[CC]YY]MMDDhhmm[.SS]"),
    ("hold_jid=", "Wait for the end of these jobs: numbers, or names with * and ?"),
    ("hold_jid_ad=", "Each task waits until the task of its index in these arrays has succeeded"),
    ("hard", "The following -l and -q must come true"),
    ("soft", "The following -l and -q are left out"),
    ("l=", "Resources: h_rt, h_vmem, h_rss, mem_free, slots, hostname, a class, or COUNTED=N"),
    ("N=", "The job's name"),
    ("p=", "From -1023 to 0: start later than your other jobs"),
    ("pe==", "NAME SLOTS: on any nodes if the name is one of MPI, such as mpi or orte; else on one"),
    ("q=", "QUEUE or QUEUE@NODE"),
    ("tc=", "The most tasks of the array that run at a time"),
];

/// Those of a new job.
pub const OPTIONS: Table = &[
    ("cwd", "Run in the current directory, and not in your home"),
    ("h", "Wait for qrls"),
    ("notify", "Send SIGUSR2 a minute before the time limit"),
    ("r=", "n: fail if the node is lost"),
    ("V", "Pass on all variables"),
    ("v=", "Pass on these variables: NAME or NAME=VALUE"),
    ("wd=", "The working directory"),
];

pub const HARMLESS: &str = "ac= binding= dc= js= M= m= R= sc= w=";
pub const REFUSED: &str = "@= ar= c= ckpt= clear dl= jsv= masterq=";

/// What a user is told whose job does not fit on the one node of its parallel environment.
pub const ONE_NODE: &str = "This -pe means the CPUs of one node. For those of several, use -pe mpi.";

/// Reads `y` or `n`.
pub fn yes(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(true),
        "n" | "no" => Ok(false),
        _ => Err("it is y or n".into()),
    }
}

/// Applies the options of a job, but for its variables, its files and the jobs for which it waits.
pub fn apply(line: &Line, draft: &mut Draft) -> Result<(), Stop> {
    let mut is_soft = false;
    for given in &line.given {
        match given.name {
            "soft" | "hard" => is_soft = given.name == "soft",
            // Wishes that need not come true.
            "l" | "q" if is_soft => {}
            _ => apply_one(given, draft)?,
        }
    }
    if let Some(array) = &mut draft.spec.array {
        array.at_once = line.read("tc", values::number)?.filter(|most| *most > 0);
    }
    Ok(())
}

fn apply_one(given: &Given, draft: &mut Draft) -> Result<(), Stop> {
    let spec = &mut draft.spec;
    match given.name {
        "A" => spec.account = Some(given.text()),
        "a" => spec.begin_ms = Some(given.read(moment)?),
        "cwd" => draft.work_in(&".".into()),
        "h" => spec.hold = true,
        "l" => given.read(|list| values::items(list).try_for_each(|item| resource(item, spec)))?,
        "N" => spec.name = given.text(),
        "notify" => {
            spec.warning = Some(Warning { signal: nix::libc::SIGUSR2, before_secs: 60, to_script: true })
        }
        "p" => spec.nice = -i32::from(given.read(values::number::<i16>)?),
        "pe" => given.read(|text| slots(text, &mut spec.resources))?,
        "q" => given.read(|list| queue(list, spec))?,
        "r" => spec.no_requeue = !given.read(yes)?,
        "t" => spec.array = Some(given.read(array)?),
        "wd" => draft.work_in(&given.value),
        _ => {}
    }
    Ok(())
}

/// Reads `[[CC]YY]MMDDhhmm[.SS]`.
pub fn moment(text: &str) -> Result<u64, String> {
    let (digits, seconds) = text.split_once('.').unwrap_or((text, "00"));
    let year = clock::written(clock::now_ms(), "%Y");
    let whole =
        year.get(..12usize.saturating_sub(digits.len())).map(|start| format!("{start}{digits}{seconds}"));
    let time = whole.and_then(|whole| NaiveDateTime::parse_from_str(&whole, "%Y%m%d%H%M%S").ok());
    time.and_then(clock::unix_ms).ok_or_else(|| "a time is [[CC]YY]MMDDhhmm[.SS]".into())
}

fn array(text: &str) -> Result<Array, String> {
    let array: Array = text.parse()?;
    if text.contains([',', '%']) || array.indices.contains(0) {
        Err("it is one range from 1, as in 2-10:2".into())
    } else {
        Ok(array)
    }
}

/// Whether a parallel environment may have slots on several nodes. There are no settings for them, so the name must say so. One
/// node is right for any program, while a program with threads would lose the slots of all others.
fn is_of_mpi(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let words = || name.split(|letter: char| !letter.is_ascii_alphabetic());
    let is_mpi = |word: &str| {
        word.ends_with("mpi") || ["mpi", "openmpi", "mvapich", "orte"].iter().any(|it| word.starts_with(it))
    };
    let is_local =
        |word: &str| ["smp", "shm", "shared", "local", "single"].iter().any(|it| word.contains(it));
    words().any(is_mpi) && !words().any(is_local)
}

/// Of a range of slots, the job gets the least.
fn slots(text: &str, needs: &mut Resources) -> Result<(), String> {
    let (name, range) = text.split_once(' ').unwrap_or_default();
    let least = range.split('-').next().filter(|least| !least.is_empty()).map_or(Ok(1), values::count)?;
    (needs.ranks, needs.cpus_per_rank) =
        if is_of_mpi(name) { (Some(least), None) } else { (None, Some(least)) };
    Ok(())
}

fn queue(list: &str, spec: &mut Spec) -> Result<(), String> {
    let places = Vec::from_iter(values::items(list).map(|item| item.split_once('@').unwrap_or((item, "*"))));
    let Some((name, _)) = places.first().filter(|first| places.iter().all(|place| place.0 == first.0)) else {
        return Err("a choice of queues is not supported by this queue".into());
    };
    spec.queue = (*name != "*").then(|| name.to_string());
    for (_, node) in places.iter().filter(|(_, node)| *node != "*") {
        match node.strip_prefix('@') {
            Some(class) => spec.resources.classes.push(class.into()),
            None => spec.resources.on.push(node.to_string()),
        }
    }
    Ok(())
}

fn resource(item: &str, spec: &mut Spec) -> Result<(), String> {
    let (name, value) = item.split_once('=').unwrap_or((item, "true"));
    let needs = &mut spec.resources;
    let time = || match value.to_ascii_lowercase().as_str() {
        "infinity" => Ok(None),
        // An empty field is 0, as in `2::`.
        _ if value.contains(':') => values::seconds(&format!("0{}", value.replace(':', ":0"))).map(Some),
        _ => values::seconds(value).map(Some),
    };
    match name {
        "h_rt" => needs.time_secs = time()?,
        "s_rt" => needs.time_secs = needs.time_secs.or(time()?),
        "h_vmem" | "s_vmem" | "h_rss" | "s_rss" | "h_data" | "mem_free" | "mf" | "m_mem_free"
        | "virtual_free" | "vf" | "mem" => {
            let before = if let Some(Memory::PerCpu(bytes)) = needs.memory { bytes } else { 0 };
            let is_limit = name.starts_with("h_");
            needs.memory =
                Some(Memory::PerCpu(quantity::size(value)?.max(if is_limit { 0 } else { before })));
        }
        "slots" if needs.ranks.is_none() => needs.cpus_per_rank = Some(values::count(value)?),
        "hostname" | "h" if !value.contains(['*', '!', '&']) => {
            needs.on = value.split('|').map(String::from).collect()
        }
        "qname" | "q" => queue(value, spec)?,
        "exclusive" | "excl" => needs.exclusive = !matches!(value, "0" | "false" | "FALSE"),
        "slots" | "arch" | "a" | "h_stack" | "s_stack" | "h_core" | "s_core" => {}
        _ if value.eq_ignore_ascii_case("true") => needs.classes.push(name.into()),
        _ if value.parse::<u32>().is_ok() && !name.starts_with("h_") && !name.starts_with("s_") => {
            values::add_counted(needs, &format!("{name}:{value}"))?;
        }
        _ => {
            return Err(format!("the resource `{}` is not supported by this queue", api::shortened(item)));
        }
    }
    Ok(())
}

/// Adds the variables that options name, and those that tell a job where it came from.
pub fn export(line: &Line, draft: &mut Draft) {
    for given in line.given.iter().filter(|given| given.name == "v") {
        draft
            .export(&Vec::from_iter(given.value.0.split(|byte| *byte == b',').map(|word| Text(word.into()))));
    }
    let mut all = Variables::default();
    for name in ["HOME", "LOGNAME", "MAIL", "PATH", "SHELL", "TZ"] {
        std::env::var_os(name)
            .into_iter()
            .for_each(|value| all.set_bytes(&format!("SGE_O_{name}"), &value.into()));
    }
    let (root, commands) = super::folders();
    all.set_bytes("SGE_ROOT", &root.into());
    all.set_bytes("SGE_BINARY_PATH", &commands.into());
    all.set_some("PE", line.last("pe").and_then(|given| Some(given.text().split(' ').next()?.to_string())));
    draft.set(all.0);
}

/// Whether a name fits a pattern with `*` and `?`.
pub fn fits(pattern: &str, name: &str) -> bool {
    let name = Vec::from_iter(name.chars());
    // For each beginning of the name, whether the pattern so far fits it.
    let mut fitting = Vec::from_iter((0..=name.len()).map(|length| length == 0));
    for sign in pattern.chars() {
        if sign == '*' {
            (1..=name.len()).for_each(|at| fitting[at] |= fitting[at - 1]);
        } else {
            (1..=name.len())
                .rev()
                .for_each(|at| fitting[at] = fitting[at - 1] && [name[at - 1], '?'].contains(&sign));
            fitting[0] = false;
        }
    }
    fitting[name.len()]
}

/// The jobs that have not ended and have this number, or are the caller's and have such a name.
pub fn jobs_named(client: &mut Client, word: &str) -> Result<Vec<u64>, ApiError> {
    jobs_among(client, word, Filter::default())
}

fn jobs_among(client: &mut Client, word: &str, mut filter: Filter) -> Result<Vec<u64>, ApiError> {
    let number = word.parse().ok();
    match number {
        Some(job) => filter.targets.push(server::whole(job)),
        None => filter.uids.push(nix::unistd::getuid().as_raw()),
    }
    filter.names.extend((number.is_none() && !word.contains(['*', '?'])).then(|| word.into()));
    let entries = server::list(client, filter)?.into_iter();
    let mut jobs =
        Vec::from_iter(entries.filter(|it| number.is_some() || fits(word, &it.name)).map(|it| it.job));
    jobs.dedup();
    Ok(jobs)
}

/// The dependencies that the options name. A job that has ended holds nothing back, but for the failed tasks of an array: that
/// of this number, or the last one of this name within a day.
pub fn dependencies(line: &Line, client: &mut Client) -> Result<Vec<Dependency>, ApiError> {
    let mut all = Vec::new();
    for (option, condition) in [("hold_jid", Condition::Any), ("hold_jid_ad", Condition::SameIndexOk)] {
        for word in line.words(option) {
            let mut jobs = jobs_named(client, &word)?;
            if jobs.is_empty() && condition == Condition::SameIndexOk {
                let since_ms = word.parse::<u64>().map_or(clock::now_ms().saturating_sub(86_400_000), |_| 0);
                jobs.extend(
                    jobs_among(
                        client,
                        &word,
                        Filter { ended_since_ms: Some(since_ms), ..Filter::default() },
                    )?
                    .pop(),
                );
            }
            all.extend(jobs.into_iter().map(|job| Dependency { condition, on: TaskId { job, index: None } }));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grid_engine::qsub::SYNTAX;
    use proptest::prelude::*;

    fn job(words: &str) -> Result<Spec, Stop> {
        let mut draft = Draft::default();
        apply(&SYNTAX.read(words.split(' ').map(Text::from))?, &mut draft).map(|()| draft.spec)
    }

    #[test]
    fn resources_are_for_each_slot() {
        let spec = job(
            "-tc 2 -t 2-10:2 -l h_rt=2::,h_rss=2G,mem_free=1G,gpu=1,fast -pe smp 4-8 -q long@n1 -soft -l x=y",
        );
        let Spec { resources: needs, queue, array, .. } = spec.expect("read");
        assert_eq!((needs.time_secs, needs.memory), (Some(7200), Some(Memory::PerCpu(2 << 30))));
        assert_eq!((needs.ranks, needs.cpus_per_rank, needs.counted["gpu"]), (None, Some(4), 1));
        assert_eq!(
            (needs.classes, needs.on, queue),
            (vec!["fast".into()], vec!["n1".into()], Some("long".into()))
        );
        assert_eq!(array.expect("an array").to_string(), "2-10:2%2");

        for wrong in ["-l h_cpu=60", "-t 0-3", "-q a,b", "-a 1", "-r maybe", "-ckpt x"] {
            assert!(job(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_a_name_of_mpi_spreads_the_slots() {
        let shape = |name: &str| {
            let needs = job(&format!("-pe {name} 6")).expect("read").resources;
            (needs.ranks, needs.cpus_per_rank)
        };
        for name in
            ["mpi", "openmpi", "ompi", "impi", "orte", "MPICH2", "mpi_16_tasks_per_node", "mpi*", "dc-mpi"]
        {
            assert_eq!(shape(name), (Some(6), None), "{name}");
        }
        for name in ["smp", "openmp", "threads", "mpi-smp", "make", "compile", "by_slot", "multicore", "*"] {
            assert_eq!(shape(name), (None, Some(6)), "{name}");
        }
    }

    #[test]
    fn a_time_may_lack_its_year() {
        assert_eq!(moment("202702011830.05"), clock::moment("2027-02-01T18:30:05"));
        assert_eq!(moment("02011830").map(|ms| clock::written(ms, "%m%d%H%M")).as_deref(), Ok("02011830"));
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn a_star_stands_for_any_part(start in "[aé]{0,4}", middle in "[aé]{0,4}", end in "[aé]{0,4}") {
            let (name, pattern) = (format!("{start}{middle}{end}"), format!("{start}*{end}"));
            prop_assert!(fits(&pattern, &name) && fits(&name.replace('é', "?"), &name));
            let longer = name.clone() + "?";
            prop_assert!(!fits(&longer, &name));
        }
    }
}
