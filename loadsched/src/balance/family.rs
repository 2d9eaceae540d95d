//! Decides which processes of a job move by themselves, and which move together.
//!
//! A child that runs for long is worth a move of its own. A script that starts one short program after the other is not
//! served by that: its programs have ended before they could move. Such a parent goes as a whole, with all that it has
//! started, and its next programs begin where it is. So does a parent that only waits for one child, because it will
//! start the next one.
//!
//! Nobody knows beforehand which children run for long. Until they have shown it they move with their parent, as the
//! family would otherwise stay on a busy node for as long as that takes. If several turn out to run for long when the
//! family is away, they are parted again ([`movers`]).

use std::collections::{BTreeMap, BTreeSet};

/// A process with less demand than this has nothing to gain by a move of its own.
const LITTLE: f64 = 0.2;
/// A process that has used so much CPU time is worth a move of its own, ms. It is expected to need as much again.
const LONG_MS: u64 = 1000;
/// CPU time of a member that runs for long, where most children of its parent have ended soon, ms. The next children will
/// as well, and would have to stay at home as long as one of them is away by itself.
const LONG_AMONG_SHORT_MS: u64 = 16_000;
/// A child also runs for long if it has used so many times as much as its parent with all ended children. These may have been
/// the helpers of a script that then executed the program.
const OUTWEIGHS: u64 = 4;
/// A child is also of another kind than those that have ended if it has used so many times as much as the longest of them, beyond
/// [`LONG_MS`]. A script may have started short ones for an hour.
const OUTLASTS: u64 = 8;

/// Length of the children that a process starts, as those tell that have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Starts {
    /// None has ended yet.
    #[default]
    Unknown,
    /// Most of their CPU time went to ones that ended soon.
    ShortOnes,
    /// Most of their CPU time went to ones that ran for long.
    LongOnes,
}

/// A process of a job, as far as it matters for who moves with whom.
#[derive(Debug, Clone, Copy, Default)]
pub struct Member {
    /// The PID.
    pub pid: i32,
    /// The parent's PID.
    pub parent: i32,
    /// While the process is away: the first process of those with which it has left home, perhaps itself.
    pub with: Option<i32>,
    /// Threads of the process and of all its descendants here that want to run, those included that end before anybody
    /// has looked at them.
    pub demand: f64,
    /// CPU time of the process, and of its children that have ended, ms.
    pub used_ms: u64,
    /// The kind of programs that it starts.
    pub starts: Starts,
    /// The CPU time of the longest child that has ended, if somebody has watched them, ms.
    pub longest_child_ms: Option<u64>,
    /// The process must not leave, neither by itself nor with others.
    pub must_stay: bool,
    /// Its last move was refused, of it alone or with its descendants. What has refused it may be in common with its
    /// relatives, so that a larger part of the family can leave.
    pub was_refused: bool,
    /// The process shares with its descendants what all of them need.
    pub must_join: bool,
}

impl Member {
    /// Whether this child may end before a move of its own has paid. It matters where the parent stays: otherwise the
    /// child leaves with it.
    pub fn may_end_soon(&self, parent: &Member) -> bool {
        parent.starts != Starts::LongOnes && self.used_ms < LONG_MS
    }

    /// Whether a child that has used so much CPU time is a reason for the family to part.
    fn is_long(&self, used_ms: u64) -> bool {
        match self.starts {
            Starts::Unknown => used_ms >= LONG_MS,
            Starts::ShortOnes => {
                used_ms >= self.used_ms.saturating_mul(OUTWEIGHS).clamp(LONG_MS, LONG_AMONG_SHORT_MS)
                    || self.longest_child_ms.is_some_and(|ms| used_ms.saturating_sub(LONG_MS) / OUTLASTS > ms)
            }
            Starts::LongOnes => true,
        }
    }
}

/// The part that a process has in the moves of its family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The process has no descendants, and moves by itself.
    Alone,
    /// The process moves with all its descendants.
    Leads,
    /// The process moves with this one.
    Follows(i32),
    /// The process stays, and its descendants move without it.
    LetsGo,
}

/// Decides on the part of each process.
pub fn parts(members: &[Member]) -> BTreeMap<i32, Part> {
    let by_pid: BTreeMap<i32, &Member> = members.iter().map(|member| (member.pid, member)).collect();
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for member in members.iter().filter(|member| by_pid.contains_key(&member.parent)) {
        children.entry(member.parent).or_default().push(member.pid);
    }
    let tops = members.iter().filter(|member| !by_pid.contains_key(&member.parent)).map(|member| member.pid);
    // Parents come before their children. Who is in a circle of parents, which only a changing `/proc` can show, is
    // reached by nobody, and moves alone.
    let (mut order, mut seen): (Vec<i32>, BTreeSet<i32>) = (tops.collect(), BTreeSet::new());
    let mut at = 0;
    while at < order.len() {
        if seen.insert(order[at]) {
            order.extend(children.get(&order[at]).into_iter().flatten());
        }
        at += 1;
    }
    let mut branches: BTreeMap<i32, Branch> = BTreeMap::new();
    let mut parts: BTreeMap<i32, Part> = members.iter().map(|member| (member.pid, Part::Alone)).collect();
    for pid in order.iter().rev() {
        let below = children.get(pid).into_iter().flatten().filter_map(|child| branches.remove(child));
        let (part, branch) = part(by_pid[pid], below.collect());
        parts.insert(*pid, part);
        branches.insert(*pid, branch);
    }
    for pid in &order {
        let leader = match parts[pid] {
            Part::Leads => *pid,
            Part::Follows(leader) => leader,
            Part::Alone | Part::LetsGo => continue,
        };
        for child in children.get(pid).into_iter().flatten() {
            parts.insert(*child, Part::Follows(leader));
        }
    }
    together(members, &mut parts);
    parts
}

/// Makes processes that have left home together move on together.
fn together(members: &[Member], parts: &mut BTreeMap<i32, Part>) {
    let mut groups: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for member in members {
        if let Some(first) = member.with {
            groups.entry(first).or_default().push(member.pid);
        }
    }
    for (first, group) in groups {
        let leader = if group.contains(&first) { first } else { group[0] };
        for pid in &group {
            let part = match (group.len(), *pid == leader) {
                (1, _) => Part::Alone,
                (_, true) => Part::Leads,
                (_, false) => Part::Follows(leader),
            };
            parts.insert(*pid, part);
        }
    }
}

/// The processes and smaller families of a family that would each move by themselves if they were at home. `family`: all
/// processes that are away together. Fewer than two have no reason to part.
pub fn movers(family: &[Member]) -> Vec<Member> {
    let together: Vec<Member> = family.iter().map(|one| Member { with: None, ..*one }).collect();
    let parts = parts(&together);
    let parent = |child: &Member| together.iter().find(|other| other.pid == child.parent);
    let is_long = |one: &Member| parent(one).is_none_or(|parent| parent.is_long(one.used_ms));
    let goes = |one: &&Member| matches!(parts[&one.pid], Part::Alone | Part::Leads) && one.demand >= LITTLE;
    let with_followers = |one: &Member| {
        let followers = together.iter().filter(|other| parts[&other.pid] == Part::Follows(one.pid));
        Member {
            used_ms: followers.map(|other| other.used_ms).fold(one.used_ms, u64::saturating_add),
            ..*one
        }
    };
    together.iter().filter(goes).map(with_followers).filter(is_long).collect()
}

/// A process or a family that could move by itself.
#[derive(Debug, Clone, Copy)]
struct Work {
    demand: f64,
    used_ms: u64,
    /// The parent of this work starts long programs. The script above that parent has no say, whatever else it has started.
    is_long: bool,
}

/// The work of a process and its descendants, as far as it can move.
#[derive(Debug, Default)]
struct Branch {
    works: Vec<Work>,
    /// Some of them cannot leave together with the others.
    is_tied: bool,
}

fn part(member: &Member, below: Vec<Branch>) -> (Part, Branch) {
    let used_ms = below.iter().flat_map(|branch| &branch.works).map(|work| work.used_ms).sum::<u64>();
    let whole =
        Work { demand: member.demand, used_ms: member.used_ms.saturating_add(used_ms), is_long: false };
    let own = |is_tied: bool| Branch { works: vec![whole], is_tied };
    let is_tied = member.must_stay || member.with.is_some();
    if below.is_empty() {
        return (Part::Alone, own(is_tied));
    }
    let is_tied = is_tied || below.iter().any(|branch| branch.is_tied);
    let works = below.into_iter().flat_map(|branch| branch.works);
    let works = works.map(|work| Work { is_long: work.is_long || member.starts == Starts::LongOnes, ..work });
    let works: Vec<Work> = works.filter(|work| work.demand >= LITTLE).collect();
    let alone = works.iter().filter(|work| work.is_long || member.is_long(work.used_ms));
    let (count, theirs) = alone.fold((0, 0.0), |(count, sum), work| (count + 1, sum + work.demand));
    let rest = (member.demand - theirs).max(0.0);
    let is_one = count == 0 || count == 1 && rest < LITTLE || rest >= theirs;
    match !is_tied && (member.must_join || is_one && !member.was_refused) {
        true => (Part::Leads, own(false)),
        false => (Part::LetsGo, Branch { works, is_tied }),
    }
}

#[cfg(test)]
mod tests {
    use super::Part::{Alone, Follows, Leads, LetsGo};
    use super::*;

    fn member(pid: i32, parent: i32, demand: f64) -> Member {
        Member { pid, parent, demand, ..Member::default() }
    }

    fn old(pid: i32, parent: i32, demand: f64) -> Member {
        Member { used_ms: 5000, ..member(pid, parent, demand) }
    }

    fn of(members: &[Member]) -> Vec<Part> {
        parts(members).into_values().collect()
    }

    #[test]
    fn a_script_of_short_programs_goes_as_a_whole() {
        let script = Member { starts: Starts::ShortOnes, ..old(10, 1, 1.0) };
        assert_eq!(of(&[script, member(11, 10, 1.0)]), [Leads, Follows(10)]);
        assert_eq!(of(&[script]), [Alone]);
        let make = Member { starts: Starts::ShortOnes, ..old(11, 10, 4.0) };
        let compiles = [member(12, 11, 1.0), member(13, 11, 1.0), member(14, 12, 1.0)];
        let all = [&[old(10, 1, 4.0), make], compiles.as_slice()].concat();
        assert_eq!(of(&all), [Leads, Follows(10), Follows(10), Follows(10), Follows(10)]);
    }

    #[test]
    fn children_that_run_for_long_go_by_themselves() {
        let workers = [old(11, 10, 1.0), old(12, 10, 1.0)];
        assert_eq!(of(&[&[old(10, 1, 2.0)], workers.as_slice()].concat()), [LetsGo, Alone, Alone]);
        let last = of(&[old(10, 1, 1.0), workers[0], old(12, 10, 0.0)]);
        assert_eq!(last, [Leads, Follows(10), Follows(10)], "the script will start the next program");
        let busy = of(&[old(10, 1, 3.0), workers[0], old(12, 10, 0.0)]);
        assert_eq!(busy[0], Leads, "the parent itself computes");
    }

    #[test]
    fn who_has_not_shown_to_run_for_long_goes_with_its_parent() {
        let young = [member(11, 10, 1.0), member(12, 10, 1.0), member(13, 10, 1.0)];
        let all = [&[member(10, 1, 3.0)], young.as_slice()].concat();
        assert_eq!(of(&all), [Leads, Follows(10), Follows(10), Follows(10)]);
        let build = Member { starts: Starts::LongOnes, ..all[0] };
        assert_eq!(of(&[&[build], young.as_slice()].concat())[0], LetsGo, "its last ones did");
    }

    #[test]
    fn a_family_that_is_away_parts_if_several_run_for_long() {
        let away = |one: Member| Member { with: Some(10), ..one };
        let count =
            |family: &[Member]| movers(&family.iter().map(|one| away(*one)).collect::<Vec<_>>()).len();
        let workers = [old(11, 10, 1.0), old(12, 10, 1.0), member(13, 10, 0.1)];
        assert_eq!(count(&[&[member(10, 1, 2.1)], workers.as_slice()].concat()), 2);
        assert_eq!(count(&[member(10, 1, 1.0), workers[0]]), 1, "a script and its program stay together");
        let pool = Member { must_join: true, ..member(10, 1, 2.1) };
        assert_eq!(count(&[&[pool], workers.as_slice()].concat()), 1);
        let all = [&[member(10, 1, 2.1)], workers.as_slice()].concat();
        let all: Vec<Member> = all.into_iter().map(away).collect();
        assert_eq!(
            of(&all),
            [Leads, Follows(10), Follows(10), Follows(10)],
            "until then it moves as a whole"
        );
    }

    #[test]
    fn workers_that_outlast_all_earlier_programs_go_by_themselves() {
        let after = |ms| {
            let script = Member { starts: Starts::ShortOnes, longest_child_ms: Some(ms), ..old(10, 1, 2.0) };
            of(&[script, old(11, 10, 1.0), old(12, 10, 1.0)])[0]
        };
        assert_eq!([100, 2000].map(after), [LetsGo, Leads]);
    }

    #[test]
    fn the_helpers_of_a_start_script_do_not_keep_workers_together() {
        let with_parent = |used_ms| {
            let parent = Member { starts: Starts::ShortOnes, used_ms, ..member(10, 1, 2.0) };
            of(&[parent, old(11, 10, 1.0), old(12, 10, 1.0)])[0]
        };
        assert_eq!([300, 3000].map(with_parent), [LetsGo, Leads]);
    }

    #[test]
    fn a_script_around_a_pool_does_not_keep_it_together() {
        let script = Member { starts: Starts::ShortOnes, ..old(9, 1, 2.0) };
        let pool = Member { starts: Starts::LongOnes, ..member(10, 9, 2.0) };
        assert_eq!(
            of(&[script, pool, member(11, 10, 1.0), member(12, 10, 1.0)]),
            [LetsGo, LetsGo, Alone, Alone]
        );
    }

    #[test]
    fn workers_behind_shells_of_their_own_part_too() {
        let family = [
            member(10, 1, 2.0),
            member(11, 10, 1.0),
            member(12, 10, 1.0),
            old(13, 11, 1.0),
            old(14, 12, 1.0),
        ];
        let found: Vec<_> = movers(&family).iter().map(|one| (one.pid, one.used_ms)).collect();
        assert_eq!(found, [(11, 5000), (12, 5000)]);
    }

    #[test]
    fn who_cannot_leave_lets_the_others_go() {
        let stays = Member { must_stay: true, ..old(10, 1, 1.0) };
        assert_eq!(of(&[stays, old(11, 10, 1.0), member(12, 11, 0.0)]), [LetsGo, Leads, Follows(11)]);
        let pinned = Member { must_stay: true, ..old(12, 10, 0.0) };
        assert_eq!(of(&[old(10, 1, 1.0), old(11, 10, 1.0), pinned]), [LetsGo, Alone, Alone]);
        let away = Member { with: Some(12), ..old(12, 10, 0.0) };
        assert_eq!(of(&[old(10, 1, 1.0), old(11, 10, 1.0), away])[0], LetsGo);
        let refused = Member { was_refused: true, ..old(10, 1, 1.0) };
        assert_eq!(of(&[refused, old(11, 10, 1.0)]), [LetsGo, Alone]);
        let pool = Member { must_join: true, ..old(10, 1, 2.0) };
        let worker = Member { was_refused: true, ..old(11, 10, 1.0) };
        assert_eq!(of(&[pool, worker, old(12, 10, 1.0)]), [Leads, Follows(10), Follows(10)]);
    }

    #[test]
    fn a_circle_of_parents_does_no_harm() {
        assert_eq!(of(&[member(10, 11, 1.0), member(11, 10, 1.0)]), [Alone, Alone]);
    }
}
