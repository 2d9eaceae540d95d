//! The values of options that several commands have.

use api::shortened;
use nix::unistd::User;
use queue_api::gpus::GPU;
use queue_api::{Condition, Dependency, Resources, TaskId, Warning};
use std::str::FromStr;

/// The conditions of dependencies, with our names and Slurm's.
pub const CONDITIONS: [(Condition, &str, &str); 6] = [
    (Condition::Ok, "ok", "afterok"),
    (Condition::NotOk, "notok", "afternotok"),
    (Condition::Any, "any", "afterany"),
    (Condition::Started, "started", "after"),
    (Condition::SameIndexOk, "each", "aftercorr"),
    (Condition::Singleton, "singleton", "singleton"),
];

/// The items of a list. Commas in brackets separate none.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let is_between = move |letter: char| {
        depth += i32::from(letter == '[') - i32::from(letter == ']');
        letter == ',' && depth == 0
    };
    list.split(is_between).map(str::trim).filter(|item| !item.is_empty())
}

/// Reads a whole number.
pub fn number<T: FromStr>(text: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| format!("`{}` is no whole number, or is out of range", shortened(text)))
}

/// Reads a number from 1.
pub fn count(text: &str) -> Result<u32, String> {
    number(text).and_then(|count| if count > 0 { Ok(count) } else { Err("it must be 1 or more".into()) })
}

/// Reads `2` or `2-4`.
pub fn range(text: &str) -> Result<(u32, u32), String> {
    let (least, most) = text.split_once('-').unwrap_or((text, text));
    let (least, most) = (count(least)?, count(most)?);
    if least <= most { Ok((least, most)) } else { Err("the smaller number comes first".into()) }
}

/// Reads a time span, in whole seconds.
pub fn seconds(text: &str) -> Result<u64, String> {
    api::quantity::duration(text).map(|time| time.as_millis().div_ceil(1000) as u64)
}

/// Reads a user's name or number.
pub fn user(text: &str) -> Result<u32, String> {
    let named = || User::from_name(text).ok().flatten().map(|user| user.uid.as_raw());
    text.parse().ok().or_else(named).ok_or_else(|| format!("there is no user `{}`", shortened(text)))
}

/// Adds counted resources such as `gpu`, `gpu:2` or `gpu:a100:2`. The word in the middle is the type of the GPUs, or else a class of
/// nodes.
pub fn add_counted(needs: &mut Resources, list: &str) -> Result<(), String> {
    let mut has_gpus = false;
    for item in items(list).filter(|item| !item.eq_ignore_ascii_case("none")) {
        let mut fields =
            Vec::from_iter(item.trim_start_matches("gres:").trim_start_matches("gres/").split(':'));
        let has_count =
            fields.len() > 1 && fields[fields.len() - 1].bytes().all(|byte| byte.is_ascii_digit());
        let amount = if has_count { number(fields.pop().unwrap_or_default())? } else { 1 };
        if fields.len() > 2 || fields.contains(&"") {
            return Err(format!("`{}` is no counted resource (like gpu:2)", shortened(item)));
        }
        let kind = fields.get(1).filter(|_| amount > 0).map(ToString::to_string);
        if fields[0] != GPU {
            needs.classes.extend(kind);
        } else if std::mem::replace(&mut has_gpus, true) && kind != needs.gpus.kind {
            return Err("a job has GPUs of one type; name one, or none to take any".into());
        } else {
            needs.gpus.kind = kind;
        }
        needs.counted.insert(fields[0].into(), amount);
    }
    needs.counted.retain(|_, amount| *amount > 0);
    Ok(())
}

/// Reads `ok:12:13,any:14_2`, or Slurm's `afterok:12?afterany:13`. A number alone has the condition `plain`. The flag tells that
/// one of them is enough.
pub fn dependencies(text: &str, plain: Condition) -> Result<(Vec<Dependency>, bool), String> {
    if text.contains(',') && text.contains('?') {
        return Err("dependencies are joined by `,` or by `?`, and not by both".into());
    }
    let mut all = Vec::new();
    for item in text.split([',', '?']).map(str::trim).filter(|item| !item.is_empty()) {
        let wrong =
            || format!("`{}` is no dependency (like ok:12, afterany:12_3, singleton)", shortened(item));
        let (word, rest) = item.split_once(':').unwrap_or((item, ""));
        let named =
            CONDITIONS.iter().find(|(_, ours, slurms)| [*ours, *slurms].contains(&&*word.to_lowercase()));
        let (condition, tasks) = named.map_or((plain, item), |(condition, ..)| (*condition, rest));
        if condition == Condition::Singleton {
            all.push(Dependency { condition, on: TaskId::default() });
            continue;
        }
        for task in tasks.split(':') {
            if task.contains('+') {
                return Err("a delay behind a dependency is not supported by this queue".into());
            }
            let (job, index) = task.split_once('_').unwrap_or((task, "*"));
            let index = (index != "*").then(|| index.parse()).transpose().map_err(|_| wrong())?;
            all.push(Dependency { condition, on: TaskId { job: job.parse().map_err(|_| wrong())?, index } });
        }
    }
    Ok((all, text.contains('?')))
}

/// Writes dependencies as [`dependencies`] reads them.
pub fn written(all: &[Dependency], is_one_enough: bool, as_slurm: bool) -> String {
    let words = all.iter().map(|dependency| {
        let names = CONDITIONS.iter().find(|(condition, ..)| *condition == dependency.condition);
        let name = names.map_or("", |(_, ours, slurms)| if as_slurm { slurms } else { ours });
        if dependency.condition == Condition::Singleton {
            name.into()
        } else {
            format!("{name}:{}", dependency.on)
        }
    });
    Vec::from_iter(words).join(if is_one_enough { "?" } else { "," })
}

/// Reads `USR1@120`: a signal, and the seconds before the time limit.
pub fn warning(text: &str, to_script: bool) -> Result<Warning, String> {
    let (signal, before) = text.split_once('@').unwrap_or((text, "60"));
    Ok(Warning { signal: command_line::signal::number(signal)?, before_secs: seconds(before)?, to_script })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn counted_resources_have_a_name_a_type_and_a_count() {
        let mut needs = Resources::default();
        add_counted(&mut needs, "gpu:a100:2,fpga:big,disk:0").expect("read");
        assert_eq!(Vec::from_iter(needs.counted.clone()), [("fpga".into(), 1), ("gpu".into(), 2)]);
        assert_eq!((needs.gpus.kind.as_deref(), &needs.classes[..]), (Some("a100"), &["big".into()][..]));
        for wrong in [":2", "gpu:", "a:b:c:1", "gpu:99999999999", "gpu:a100:1,gpu:t4:1"] {
            assert!(add_counted(&mut needs, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn wrong_dependencies_are_refused() {
        for wrong in ["ok", "ok:", "soon:1", "ok:1,any:2?any:3", "after:1+5", "ok:1_x"] {
            assert!(dependencies(wrong, Condition::Ok).is_err(), "{wrong}");
        }
        let (all, _) = dependencies("7,afterok:8:9_*", Condition::Any).expect("read");
        assert_eq!(written(&all, false, false), "any:7,ok:8,ok:9");
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn dependencies_are_read_as_they_were_written(
            parts in prop::collection::vec((0..5usize, any::<u64>(), any::<Option<u32>>()), 2..5),
            is_one_enough: bool,
            as_slurm: bool,
        ) {
            let dependency = |&(at, job, index): &(usize, _, _)| Dependency { condition: CONDITIONS[at].0, on: TaskId { job, index } };
            let all = Vec::from_iter(parts.iter().map(dependency));
            let text = written(&all, is_one_enough, as_slurm);
            prop_assert_eq!(dependencies(&text, Condition::Ok), Ok((all, is_one_enough)));
        }
    }
}
