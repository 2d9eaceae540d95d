//! `qdel`, `qhold`, `qrls` and `qalter`: they end and change jobs.

use super::{job, qstat};
use crate::draft::Draft;
use crate::input::options::{Line, Syntax, Table};
use crate::input::values;
use crate::server;
use crate::stop::{Ending, Stop};
use command_line::output;
use queue_api::client::Client;
use queue_api::{Action, Change, Dialect, Filter, Indices, Outcome, State, Target};

const CHOICE: Table = &[("t=", "Only these tasks of an array"), ("u=", "All jobs of these users")];

pub const QDEL: Syntax = Syntax {
    name: "qdel",
    about: "End jobs of the queue, with Grid Engine's options",
    dialect: Dialect::GridEngine,
    operands: "JOB[.TASKS]|NAME...",
    options: &[CHOICE],
    harmless: &["f"],
    refused: &[],
};

pub const QHOLD: Syntax = Syntax {
    name: "qhold",
    about: "Keep jobs of the queue from starting, with Grid Engine's options",
    harmless: &["h="],
    ..QDEL
};

pub const QRLS: Syntax =
    Syntax { name: "qrls", about: "Let held jobs start, with Grid Engine's options", ..QHOLD };

pub const QALTER: Syntax = Syntax {
    name: "qalter",
    about: "Change jobs of the queue, with Grid Engine's options",
    options: &[
        job::CHANGEABLE,
        &[("h=", "u holds the job, and U releases it"), ("u=", "All jobs of these users")],
    ],
    harmless: &["ac= binding= dc= js= M= m= R= sc="],
    refused: &[job::REFUSED, "cwd e= i= j= notify o= r= S= V v= w= wd="],
    ..QDEL
};

/// The jobs that a command line names, and whether all of them exist.
fn chosen(line: &Line, client: &mut Client) -> Result<(Vec<Target>, bool), Stop> {
    let words = line.operands.iter().map(ToString::to_string);
    let words = Vec::from_iter(words.flat_map(|word| Vec::from_iter(values::items(&word).map(String::from))));
    if words == ["all"] || (words.is_empty() && !line.words("u").is_empty()) {
        return Ok((server::jobs(client, Filter { uids: qstat::users(line)?, ..Filter::default() })?, true));
    } else if words.is_empty() {
        return Err(Stop::Usage("no job is named".into()));
    }
    let (tasks, mut targets, mut are_known) = (line.read("t", str::parse::<Indices>)?, Vec::new(), true);
    for word in &words {
        let of_array = word.split_once('.').filter(|(job, _)| job.parse::<u64>().is_ok());
        let of_array = of_array.and_then(|(job, tasks)| Some((job, Some(tasks.parse().ok()?))));
        let (name, indices) = of_array.unwrap_or((word, tasks.clone()));
        let jobs = job::jobs_named(client, name)?;
        if jobs.is_empty() {
            output::line(&format!("denied: job \"{name}\" does not exist"));
            are_known = false;
        }
        // The own number of an array's task stays as it is: it stands for that task alone.
        targets.extend(
            jobs.into_iter().map(|job| Target { job: name.parse().unwrap_or(job), indices: indices.clone() }),
        );
    }
    Ok((targets, are_known))
}

/// Does something with jobs, and tells of each. Returns whether all went well.
fn act(
    client: &mut Client,
    action: Action,
    targets: &[Target],
    done: impl Fn(&Target, &str) -> String,
) -> Result<bool, Stop> {
    let (is_hold, mut is_well) = (matches!(action, Action::Hold | Action::Release), true);
    for (target, outcome) in targets.iter().zip(server::act(client, action, targets)?) {
        let id =
            target.indices.as_ref().map_or(target.job.to_string(), |tasks| format!("{}.{tasks}", target.job));
        let told = match outcome {
            Outcome::Done(_) => Ok(done(target, &id)),
            Outcome::WrongState(state) if !state.has_ended() && is_hold => Ok(done(target, &id)),
            Outcome::WrongState(state) if !state.has_ended() => Err(format!("job {id} has already started")),
            Outcome::Unknown | Outcome::WrongState(_) => Err(format!("job \"{id}\" does not exist")),
            Outcome::Forbidden(why) => Err(format!("job {id}: {why}")),
            Outcome::Refused(error) => Err(format!("job {id}: {}", error.why)),
        };
        is_well &= told.is_ok();
        output::line(&told.unwrap_or_else(|why| format!("denied: {why}")));
    }
    Ok(is_well)
}

pub fn qdel(line: Line) -> Ending {
    let mut client = server::connect()?;
    let (targets, are_known) = chosen(&line, &mut client)?;
    if targets.is_empty() {
        return Ok((!are_known).into());
    }
    let running = Filter { targets: targets.clone(), states: vec![State::Running], ..Filter::default() };
    let (running, uid) = (client.list(running)?, nix::unistd::getuid());
    let me = nix::unistd::User::from_uid(uid).ok().flatten().map_or(uid.to_string(), |user| user.name);
    let done = |target: &Target, id: &str| match running.iter().any(|entry| entry.job == target.job) {
        true => format!("{me} has registered the job {id} for deletion"),
        false => format!("{me} has deleted job {id}"),
    };
    Ok((!(act(&mut client, Action::Cancel, &targets, done)? && are_known)).into())
}

fn modify(line: &Line, client: &mut Client, actions: impl IntoIterator<Item = Action>) -> Ending {
    let (targets, mut is_well) = chosen(line, client)?;
    for action in actions {
        let what = if matches!(action, Action::Update(_)) { "job" } else { "hold of job" };
        is_well &= act(client, action, &targets, |_, id| format!("modified {what} {id}"))?;
    }
    Ok((!is_well).into())
}

pub fn qhold(line: Line) -> Ending {
    modify(&line, &mut server::connect()?, [Action::Hold])
}

pub fn qrls(line: Line) -> Ending {
    modify(&line, &mut server::connect()?, [Action::Release])
}

pub fn qalter(line: Line) -> Ending {
    let mut draft = Draft::default();
    job::apply(&line, &mut draft)?;
    let (spec, mut client) = (draft.spec, server::connect()?);
    let needs = spec.resources;
    if needs.exclusive || !(needs.on.is_empty() && needs.classes.is_empty() && !needs.asks_for_devices()) {
        return Err(Stop::Usage(
            "a change of nodes, classes or counted resources is not supported by this queue".into(),
        ));
    }
    let has_slots = line.has("pe") || needs.cpus_per_rank.is_some();
    let has_holds = line.has("hold_jid") || line.has("hold_jid_ad");
    let change = Change {
        name: line.has("N").then_some(spec.name),
        queue: spec.queue,
        account: spec.account,
        time_secs: needs.time_secs.map(Some),
        memory: needs.memory,
        cpus_per_rank: has_slots.then_some(needs.cpus_per_rank.unwrap_or(1)),
        ranks: has_slots.then_some(needs.ranks.unwrap_or(1)),
        nice: line.has("p").then_some(spec.nice),
        begin_ms: spec.begin_ms,
        at_once: line.read("tc", values::number)?.map(|most| Some(most).filter(|most| *most > 0)),
        after: has_holds.then(|| job::dependencies(&line, &mut client)).transpose()?,
        ..Change::default()
    };
    let has_change = line.given.iter().any(|given| !["h", "u"].contains(&given.name));
    let hold = line
        .last("h")
        .map(|given| if given.text().contains(['u', 'o', 's']) { Action::Hold } else { Action::Release });
    if !has_change && hold.is_none() {
        return Err(Stop::Usage("no change is named".into()));
    }
    modify(&line, &mut client, has_change.then_some(Action::Update(change)).into_iter().chain(hold))
}
