//! Names of a job's files, with placeholders as in sbatch(1).

use crate::{Placement, TaskId, Text};

/// The index that stands for none, as Slurm writes it.
const NO_INDEX: u32 = u32::MAX - 1;

/// What the placeholders stand for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Values<'a> {
    /// `%A` and `%a`.
    pub task: TaskId,
    /// `%j`: the task's own number.
    pub number: u64,
    /// `%x`.
    pub name: &'a str,
    /// `%u`.
    pub user: &'a str,
    /// `%N`, and the node's place among those of the task, `%n`.
    pub node: (&'a str, u32),
    /// `%s`. Absent: the job's script.
    pub step: Option<u32>,
    /// `%t`.
    pub rank: u32,
}

impl<'a> Values<'a> {
    /// Those of a task's script on a node.
    pub fn of(placement: &'a Placement, name: &'a str, node: (&'a str, u32)) -> Values<'a> {
        let Placement { task, number, .. } = *placement;
        Values { task, number, name, user: &placement.user.1, node, step: None, rank: 0 }
    }
}

/// Fills in the placeholders. `%4a` has four digits at least, and `%%` is `%`.
pub fn expand(pattern: &Text, values: &Values<'_>) -> Text {
    let (mut path, mut rest) = (Vec::new(), &pattern.0[..]);
    while let Some(at) = rest.iter().position(|byte| *byte == b'%') {
        let digits = rest[at + 1..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let end = rest.len().min(at + digits + 2);
        let width = String::from_utf8_lossy(&rest[at + 1..][..digits])
            .parse()
            .map_or(0, |width: usize| width.min(10));
        let padded = |number: u64| format!("{number:0width$}").into_bytes();
        path.extend(&rest[..at]);
        path.extend(match (rest.get(at + digits + 1), values.step) {
            (Some(b'%'), _) => vec![b'%'],
            (Some(b'A'), _) => padded(values.task.job),
            (Some(b'a'), _) => padded(values.task.index.unwrap_or(NO_INDEX).into()),
            (Some(b'j'), _) | (Some(b'J'), None) => padded(values.number),
            (Some(b'J'), Some(step)) => [padded(values.number), format!(".{step}").into()].concat(),
            (Some(b's'), step) => step.map_or("batch".into(), |step| padded(step.into())),
            (Some(b'n'), _) => padded(values.node.1.into()),
            (Some(b't'), _) => padded(values.rank.into()),
            (Some(b'N'), _) => values.node.0.into(),
            (Some(b'u'), _) => values.user.into(),
            (Some(b'x'), _) => values.name.into(),
            _ => rest[at..end].to_vec(),
        });
        rest = &rest[end..];
    }
    Text([&path, rest].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_filled_in_once() {
        let task = TaskId { job: 12, index: Some(3) };
        let values =
            Values { task, number: 15, name: "%j", user: "ann", node: ("n1", 0), ..Values::default() };
        let path = expand(&"%u/%x-%A_%4a.%j.%s@%N 100%% %q %".into(), &values);
        assert_eq!(path, "ann/%j-12_0003.15.batch@n1 100% %q %".into());
    }

    proptest::proptest! {
        #[test]
        fn a_name_with_doubled_signs_stays_as_it_is(name in "[%0-9a-zA-Zä/]{0,12}") {
            expand(&name.as_str().into(), &Values::default());
            assert_eq!(expand(&name.replace('%', "%%").into(), &Values::default()), name.into());
        }
    }
}
