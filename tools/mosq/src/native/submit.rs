//! `mosq submit`, and the options that it shares with `mosq run`.

use crate::draft::Draft;
use crate::input::options::Line;
use crate::input::script::{self, Script};
use crate::input::values;
use crate::stop::{Ending, Stop};
use crate::{clock, grid_engine, server, slurm};
use api::{node_list, quantity};
use command_line::arguments::Common;
use command_line::output;
use queue_api::{Array, Condition, Dialect, Memory, Program, Text, Warning};
use std::ffi::OsString;

/// What `mosq update` can change too.
#[derive(Debug, clap::Args)]
pub struct Changeable {
    /// The job's name [default: that of its program]
    #[arg(short = 'J', long)]
    pub name: Option<String>,
    /// CPUs for each rank [default: 1]
    #[arg(short, long, value_parser = values::count)]
    pub cpus: Option<u32>,
    /// The number of ranks: the processes that `mosq run` starts in the job
    #[arg(short = 'n', long, visible_alias = "tasks", value_parser = values::count)]
    pub ranks: Option<u32>,
    /// The number of nodes, or a range: 2-4
    #[arg(short = 'N', long, value_parser = values::range)]
    pub nodes: Option<(u32, u32)>,
    /// Memory on each node: 512M, 4G
    #[arg(short, long, alias = "mem", value_name = "SIZE", value_parser = quantity::size)]
    memory: Option<u64>,
    /// Memory for each CPU
    #[arg(long, value_name = "SIZE", value_parser = quantity::size, conflicts_with = "memory")]
    memory_per_cpu: Option<u64>,
    /// The time limit: 90s, 2h, 1:30:00; 0 for none
    #[arg(short, long, value_parser = values::seconds)]
    pub time: Option<u64>,
    /// The named queue
    #[arg(short, long)]
    pub queue: Option<String>,
    /// The project to which the job's use is added
    #[arg(short = 'A', long)]
    pub account: Option<String>,
    /// A remark
    #[arg(long, value_name = "TEXT")]
    pub comment: Option<String>,
    /// Wait for another job: ok:12, notok:12, any:12, started:12, each:12 (the task of the same index), or singleton
    #[arg(long, value_name = "HOW:JOB")]
    pub after: Vec<String>,
    /// The earliest start: 18:00, 2027-01-31T18:00, now+1h
    #[arg(long, value_name = "WHEN", value_parser = clock::coming)]
    pub begin: Option<u64>,
    /// Larger values start later among your jobs
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub nice: Option<i32>,
}

impl Changeable {
    pub fn memory(&self) -> Option<Memory> {
        self.memory.map(Memory::PerNode).or(self.memory_per_cpu.map(Memory::PerCpu))
    }

    /// The dependencies, if there are any, and whether one of them is enough.
    pub fn dependencies(&self) -> Result<Option<(Vec<queue_api::Dependency>, bool)>, Stop> {
        let read = || values::dependencies(&self.after.join(","), Condition::Ok).map_err(Stop::Usage);
        (!self.after.is_empty()).then(read).transpose()
    }
}

/// What a new job needs.
#[derive(Debug, clap::Args)]
pub struct Needs {
    #[command(flatten)]
    changeable: Changeable,
    /// The most ranks on one node
    #[arg(long, value_name = "N", value_parser = values::count)]
    ranks_per_node: Option<u32>,
    /// Counted resources on each node: gpu:2, or with a type gpu:h200:2
    #[arg(long, value_name = "NAME:N")]
    gres: Vec<String>,
    /// All CPUs and GPUs of its nodes. For a step inside a job: wait for CPUs that no other step has
    #[arg(long)]
    exclusive: bool,
    /// Only on nodes of this class
    #[arg(long, value_delimiter = ',')]
    class: Vec<String>,
    /// Only on these nodes: node[1-4],big
    #[arg(long, value_name = "NODES")]
    on: Option<String>,
    /// Not on these nodes
    #[arg(long, value_name = "NODES")]
    not_on: Option<String>,
    /// Move or park other jobs for this one
    #[arg(long)]
    urgent: bool,
    /// The working directory [default: the current one]
    #[arg(short = 'D', long, value_name = "DIR")]
    chdir: Option<OsString>,
    /// The file for standard output, with %j (number), %A and %a (array and index), %x (name), %N (node), %t (rank)
    #[arg(short, long, value_name = "FILE")]
    output: Option<OsString>,
    /// The file for standard error [default: that of --output]
    #[arg(short, long, value_name = "FILE")]
    error: Option<OsString>,
    /// Append to these files
    #[arg(long)]
    append: bool,
}

impl Needs {
    /// Whether `--gres` was given.
    pub fn names_devices(&self) -> bool {
        !self.gres.is_empty()
    }

    /// Puts the options that were given in the place of what the job has.
    pub fn apply(self, draft: &mut Draft) -> Result<(), Stop> {
        fn put<T>(place: &mut Option<T>, value: Option<T>) {
            *place = value.or(place.take());
        }
        self.chdir.into_iter().for_each(|folder| draft.work_in(&folder.into()));
        let (given, Draft { spec, launch }) = (self.changeable, draft);
        let needs = &mut spec.resources;
        if let Some(dependencies) = given.dependencies()? {
            (spec.after, spec.after_any_one) = dependencies;
        }
        put(&mut needs.memory, given.memory());
        put(&mut needs.cpus_per_rank, given.cpus);
        put(&mut needs.ranks, given.ranks);
        put(&mut needs.nodes, given.nodes);
        put(&mut needs.ranks_per_node, self.ranks_per_node);
        put(&mut needs.time_secs, given.time);
        needs.time_secs.take_if(|secs| *secs == 0);
        put(&mut spec.queue, given.queue);
        put(&mut spec.account, given.account);
        put(&mut spec.comment, given.comment);
        put(&mut spec.begin_ms, given.begin);
        put(&mut launch.stderr, self.error.map(Text::from));
        given.name.into_iter().for_each(|name| spec.name = name);
        self.output.into_iter().for_each(|file| launch.stdout = file.into());
        spec.nice = given.nice.unwrap_or(spec.nice);
        spec.urgent = self.urgent;
        launch.append |= self.append;
        needs.exclusive |= self.exclusive;
        if !self.class.is_empty() {
            needs.classes = self.class;
        }
        for (nodes, list) in [(&mut needs.on, self.on), (&mut needs.not_on, self.not_on)] {
            if let Some(list) = list {
                *nodes = node_list::expand(&list).map_err(Stop::Usage)?;
            }
        }
        values::add_counted(needs, &self.gres.join(",")).map_err(Stop::Usage)
    }
}

#[derive(Debug, clap::Args)]
pub struct Submit {
    #[command(flatten)]
    needs: Needs,
    /// A task for each index, which it finds in $MOSQ_INDEX: 1-200, 0-90:10, or 1-200%20 for 20 at a time
    #[arg(short, long, value_name = "INDICES")]
    array: Option<Array>,
    /// The file for standard input [default: /dev/null]
    #[arg(short, long, value_name = "FILE")]
    input: Option<OsString>,
    /// Wait for `mosq release`
    #[arg(long)]
    hold: bool,
    /// Fail if the node is lost, instead of starting again
    #[arg(long)]
    no_requeue: bool,
    /// A signal before the time limit, for a job that saves itself: USR1@2m
    #[arg(long, value_name = "SIGNAL@TIME", value_parser = |text: &str| values::warning(text, true))]
    warn: Option<Warning>,
    /// Wait for the job, and end with its status
    #[arg(short, long)]
    wait: bool,
    /// A program or a script, and its arguments; `-` reads a script from standard input. The output goes to mosq-NUMBER.out
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

impl Submit {
    pub fn run(self, common: &Common) -> Ending {
        let words = Vec::from_iter(self.command.into_iter().map(Text::from));
        let mut draft = Draft::of_new_job(Dialect::Native)?;
        let mut directives = Line::default();
        let is_piped = matches!(&words[0].0[..], b"-" | b"/dev/stdin");
        draft.name_after(&if is_piped { "stdin".into() } else { words[0].clone() });
        draft.spec.array = self.array.clone();
        if is_piped || script::is_script(&words[0]) {
            let bytes = script::bytes_of(words.first())
                .map_err(|error| Stop::Usage(format!("{}: {error}", words[0])))?;
            let script = Script::new(&bytes, words.first().filter(|_| !is_piped))?;
            directives = honour(&script, &mut draft)?;
            let interpreter = grid_engine::qsub::interpreter(&directives, &script);
            draft.launch.program = script.into_program(interpreter, &words[1..]);
        } else {
            draft.launch.program = Program::Command(words.clone());
        }
        let has_dependencies = !self.needs.changeable.after.is_empty();
        self.needs.apply(&mut draft)?;
        let Draft { spec, launch } = &mut draft;
        spec.array = self.array.or(spec.array.take());
        spec.warning = self.warn.or(spec.warning);
        spec.hold |= self.hold;
        spec.no_requeue |= self.no_requeue;
        launch.stdin = self.input.map(Text::from).or(launch.stdin.take());

        draft.output_by_default("mosq");

        let mut client = super::connect(common)?;
        if !has_dependencies {
            draft.spec.after.extend(grid_engine::job::dependencies(&directives, &mut client)?);
        }
        let job = draft.submit(&mut client)?;
        match common.json {
            true => output::json(&serde_json::json!({ "job": job })),
            false => output::line(&job.to_string()),
        }
        if self.wait { super::wait(common, &mut client, &[server::whole(job)]) } else { Ok(0) }
    }
}

/// Applies a script's directives, and returns them. The job gets the variables of the system for which they were written.
fn honour(script: &Script, draft: &mut Draft) -> Result<Line, Stop> {
    let mut line = Line::default();
    line.put_behind(script.directives(slurm::sbatch::PREFIX, &slurm::sbatch::SYNTAX)?);
    if !line.given.is_empty() {
        draft.launch.dialect = Dialect::Slurm;
        return slurm::job::apply(&line, draft).map(|()| line);
    }
    line.put_behind(script.directives(grid_engine::qsub::PREFIX, &grid_engine::qsub::SYNTAX)?);
    if !line.given.is_empty() {
        draft.launch.dialect = Dialect::GridEngine;
        grid_engine::qsub::apply(&line, draft)?;
    }
    Ok(line)
}
