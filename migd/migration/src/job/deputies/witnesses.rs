//! Signals to the process groups of a job that is away.
//!
//! The kernel at home gives such a signal to the deputies. Young children have none, so the host has to give it to the
//! whole group, in one step. A [`Witness`] in each group tells which signals are of that kind. The deputies' copies
//! are dropped, so that no process gets the signal twice.

use super::{Away, Member};
use checkpoint::deputy::{Deputy, SigInfo, Witness, is_pending, signal_number};
use checkpoint::tracee::TraceeError;
use linux::namespaces::{inner_group, inner_parent};
use linux::proc::status::Stat;
use linux::ptrace::SIGINFO_LEN;
use machine::process::process_group;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use wire::session::ToHost;

/// How long a group stays without a witness after one could not be made.
const TRY_AGAIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Witnesses {
    /// The witnesses, by the outer numbers of their groups.
    by_group: BTreeMap<i32, Witness>,
    /// The inner numbers of these groups.
    inner_groups: BTreeMap<i32, i32>,
    /// Witnesses that were killed, and whose end has not been seen yet.
    ending: Vec<Witness>,
    /// The deputies as they were when their groups were last looked up. Empty: the groups may have changed.
    looked_at: Vec<i32>,
    failed: Option<Instant>,
}

impl Witnesses {
    /// Notes that a deputy may be in another group.
    pub fn look_again(&mut self) {
        self.looked_at.clear();
    }

    /// Ends the witnesses of all groups but these.
    fn keep_only(&mut self, groups: &BTreeSet<i32>) {
        for (group, witness) in std::mem::take(&mut self.by_group) {
            if groups.contains(&group) {
                self.by_group.insert(group, witness);
            } else {
                witness.kill(libc::SIGKILL);
                self.inner_groups.remove(&group);
                self.ending.push(witness);
            }
        }
        self.look_again();
    }

    /// The witness of a group, with all that it has got by now.
    fn of(&mut self, group: i32) -> Option<&mut Witness> {
        let witness = self.by_group.get_mut(&group)?;
        witness.catch_up();
        Some(witness)
    }

    /// Takes any witness that can make processes out of its group's service.
    pub fn take_living(&mut self) -> Option<Deputy> {
        self.by_group.values_mut().for_each(Witness::catch_up);
        let is_able = |_: &i32, witness: &mut Witness| !witness.is_dead() && !witness.is_stopped();
        let (group, witness) = self.by_group.extract_if(.., is_able).next()?;
        self.inner_groups.remove(&group);
        self.look_again();
        Some(witness.into_parked())
    }

    /// Gives a new deputy the signals that its group had got before the deputy was there.
    pub fn welcome(&mut self, deputy: &mut Deputy) {
        let Some(witness) = process_group(deputy.pid()).and_then(|group| self.of(group)) else { return };
        if !witness.seen().is_empty() && deputy.gather().is_ok() {
            let missed: Vec<_> = witness.seen().iter().filter(|info| !deputy.has_unreported(info)).collect();
            missed.into_iter().for_each(|info| deputy.add_signal(*info));
        }
    }

    /// Passes on a signal that the deputy `pid` has caught, if it was sent to the deputy's group. `false`: it was not.
    pub fn pass_signal(&mut self, away: &mut Away, pid: i32, info: &SigInfo) -> bool {
        let Some(group) = process_group(pid) else { return false };
        if !self.of(group).is_some_and(|witness| witness.claim(info)) && !is_of_key(info) {
            return false;
        }
        let mut spared = Vec::new();
        for member in members_of(&mut away.members, group).filter(|member| member.deputy.pid() != pid) {
            let other = member.inner_pid();
            // A deputy that cannot be handled shows that at its next turn.
            let _ = member.deputy.gather();
            let Some(earlier) = member.deputy.take_through(info) else {
                // The deputy is stopped and reports its copy later, or the sender may not signal it.
                spared.push(other);
                continue;
            };
            for info in earlier.iter().filter(|info| !super::is_echo(info, &away.family)) {
                if !member.is_own(info) {
                    let _ = away.host.tell(&super::signal_for(other, info));
                }
            }
        }
        let group = away.numbers.inner_group(group, &[pid]);
        // If the host is lost, its link tells that.
        let _ = away.host.tell(&ToHost::GroupSignal { group, info: info.to_vec(), spared });
        true
    }

    /// Passes on SIGKILL to the groups whose witnesses have died together with a deputy. The deputy's parent may have
    /// waited for it already, so its group is not known.
    pub fn pass_kills(&mut self, away: &Away) {
        for group in self.by_group.keys().copied().collect::<Vec<_>>() {
            self.pass_uncaught(away, group, libc::SIGKILL);
        }
    }

    /// Passes on SIGSTOP or SIGKILL, which no process can catch, to a group if the signal has hit its witness too.
    pub fn pass_uncaught(&mut self, away: &Away, group: i32, signal: i32) {
        let is_hit = |witness: &mut Witness| match signal {
            libc::SIGKILL => witness.is_dead(),
            _ => witness.is_stopped(),
        };
        if self.of(group).is_some_and(is_hit)
            && let Some(&group) = self.inner_groups.get(&group)
        {
            let mut info = vec![0; SIGINFO_LEN];
            info[..4].copy_from_slice(&signal.to_le_bytes());
            let _ = away.host.tell(&ToHost::GroupSignal { group, info, spared: Vec::new() });
        }
    }

    /// Undoes what was sent to a witness alone, and finds groups that were killed.
    fn tidy(&mut self, away: &mut Away) {
        self.ending.iter_mut().for_each(Witness::listen);
        self.ending.retain(|witness| !witness.is_dead());
        let mut dead = Vec::new();
        for (&group, witness) in &mut self.by_group {
            witness.listen();
            if witness.is_dead() {
                dead.push(group);
            } else if witness.is_stopped() || !witness.seen().is_empty() {
                witness.catch_up();
                let mut members: Vec<_> = members_of(&mut away.members, group).collect();
                members.iter_mut().for_each(|member| _ = member.deputy.gather());
                witness.retain(|info| members.iter().any(|member| member.deputy.has_unreported(info)));
                if witness.is_stopped() && !members.iter().any(|member| member.deputy.is_stopped()) {
                    witness.kill(libc::SIGCONT);
                }
            }
        }
        for group in dead {
            self.of(group);
            let is_killed = |member: &mut Member| is_pending(member.deputy.pid(), libc::SIGKILL);
            if members_of(&mut away.members, group).any(is_killed) {
                self.pass_uncaught(away, group, libc::SIGKILL);
            }
            self.by_group.remove(&group);
            self.inner_groups.remove(&group);
            self.look_again();
        }
    }

    /// Gives each group of the deputies a witness, and ends those that are not needed.
    pub fn complete(&mut self, away: &mut Away) {
        let pids = away.pids();
        if self.looked_at == pids || self.failed.is_some_and(|failed| failed.elapsed() < TRY_AGAIN) {
            return;
        }
        // A guest in a Landlock domain makes no children away, and its deputy may not run the program of a witness.
        let free = away
            .members
            .iter()
            .filter(|member| !member.image.supplement.is_confined)
            .map(|member| member.deputy.pid());
        let groups: Vec<(i32, i32)> = free.filter_map(|pid| Some((pid, process_group(pid)?))).collect();
        // The foreground group of a pipeline must outlast its leader, as the next program may still have to join it.
        const FOREGROUND: usize = 8;
        let foreground = pids.first().and_then(|&pid| Stat::read(pid).ok()?.number(FOREGROUND));
        self.keep_only(
            &groups.iter().map(|&(_, group)| group).chain(foreground.map(|group| group as i32)).collect(),
        );
        for &(pid, group) in &groups {
            // A stopped deputy would run when it is parked again.
            let is_able = away.members.iter().any(|one| one.deputy.pid() == pid && !one.deputy.is_stopped());
            if !self.by_group.contains_key(&group) && is_able && !is_pending(pid, libc::SIGKILL) {
                match away.make_witness(pid) {
                    Ok(witness) => {
                        self.inner_groups.insert(group, inner_group(witness.pid()).unwrap_or(group));
                        self.by_group.insert(group, witness);
                    }
                    Err(error) => {
                        tracing::warn!(pid, group, "signals to a group miss its young children: {error:#}");
                        self.failed = Some(Instant::now());
                        return;
                    }
                }
            }
        }
        if groups.iter().all(|(_, group)| self.by_group.contains_key(group)) {
            self.looked_at = pids;
        }
    }

    /// Keeps a witness in each group of a job that is away, and ends those of one that is not.
    pub fn attend(&mut self, away: Option<&mut Away>) {
        if let Some(away) = away {
            self.tidy(away);
            self.complete(away);
        } else {
            self.keep_only(&BTreeSet::new());
            self.ending.drain(..).for_each(Witness::end);
        }
    }

    /// The signals that the group of a new, frozen deputy has got, and the deputy has not.
    pub fn missed_by(&mut self, pid: i32) -> Vec<SigInfo> {
        let seen = process_group(pid)
            .and_then(|group| self.of(group))
            .into_iter()
            .flat_map(|witness| witness.seen());
        seen.filter(|info| !is_pending(pid, signal_number(info))).copied().collect()
    }

    /// Ends all witnesses. A job that takes orphans must not find one among its children, so those are awaited.
    pub fn dismiss(&mut self, family: &BTreeSet<i32>) {
        self.keep_only(&BTreeSet::new());
        let is_adopted =
            |witness: &mut Witness| inner_parent(witness.pid()).is_some_and(|pid| family.contains(&pid));
        self.ending.extract_if(.., is_adopted).for_each(Witness::end);
    }
}

impl Away {
    /// Has the deputy `pid` make a witness in its group.
    fn make_witness(&mut self, pid: i32) -> anyhow::Result<Witness> {
        let at = self.members.iter().position(|member| member.deputy.pid() == pid);
        let (at, mut made) = (at.ok_or(TraceeError::Died { tid: pid })?, None);
        let inner = self.members[at].inner_pid();
        let maker = self.members.remove(at).while_frozen(|tracee, _| {
            made = Some(Witness::make(tracee));
        });
        let maker = match maker {
            Ok(maker) => maker,
            Err(error) => {
                self.host.kill_guest(Some(inner));
                made.into_iter().flatten().for_each(Witness::end);
                return Err(error.into());
            }
        };
        self.members.insert(at, maker);
        let witness = made.ok_or(TraceeError::Died { tid: pid })??;
        if let Err(error) = linux::control_groups::uncount(witness.pid()) {
            tracing::warn!(pid, %error, "a witness counts against the job's limit of tasks");
        }
        // A deputy that takes orphans hears of the witness' end.
        self.family.insert(witness.inner_pid());
        Ok(witness)
    }
}

fn members_of(members: &mut [Member], group: i32) -> impl Iterator<Item = &mut Member> {
    members.iter_mut().filter(move |member| process_group(member.deputy.pid()) == Some(group))
}

/// Whether a signal comes from a key of the terminal, which signals whole groups only.
fn is_of_key(info: &SigInfo) -> bool {
    // siginfo_t: si_signo, si_errno, si_code.
    matches!(signal_number(info), libc::SIGINT | libc::SIGQUIT | libc::SIGTSTP)
        && info[8..12] == libc::SI_KERNEL.to_le_bytes()
}
