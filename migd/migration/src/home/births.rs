//! Deputies of processes that were born on a host ([`checkpoint::deputy::births`]). Home makes them when the host tells of
//! the processes, and at the latest when these come home.

use super::carry::Carried;
use super::leaders::order_of_births;
use super::move_home::Homewards;
use super::{Away, Home, Member, MoveError, Place, record};
use crate::messages::session::ToHost;
use crate::preflight::session;
use crate::rights::Users;
use crate::sandbox::Kin;
use checkpoint::deputy::{Deputy, births, rights};
use checkpoint::image::{CredsImage, ProcessImage};
use checkpoint::inspect::relations::{self, Relation};
use checkpoint::restore::RestoreError;
use checkpoint::restore::prefill::Heritage;
use checkpoint::tracee::{Tracee, TraceeError};
use linux::proc::status::Owner;
use std::collections::BTreeSet;

impl Home {
    /// Makes deputies for processes that were born on the host, parents first, and tells the host which of them have one.
    pub(super) fn born(&mut self, all: &[(Kin, Owner)]) {
        let kins: Vec<Kin> = all.iter().map(|(kin, _)| *kin).collect();
        let Place::Away(away) = &mut self.place else { return };
        if let Err(error) = record::name(&self.args.record, away.pids(), kins.iter().map(|kin| kin.pid)) {
            tracing::warn!(%error, "new deputies would be left if this shepherd were killed");
        }
        kins.iter().for_each(|kin| away.make_way_for(*kin));
        for (kin, owner) in order_of_births(&kins).into_iter().map(|at| all[at]) {
            if away.member(kin.pid).is_some() || away.has_zombie(kin.pid) {
                continue;
            }
            if let Err(error) = away.bear(kin, owner, &self.users) {
                tracing::warn!(pid = kin.pid, %error, "a process that was born away cannot be seen at home");
            } else if let Some(member) = away.member(kin.pid) {
                self.witnesses.welcome(&mut member.deputy);
                // The host may freeze the process for a move before it has heard of the deputy.
                self.view.iter().for_each(|view| view.doubt_directory(kin.pid));
            }
        }
        // In its parent's group, a deputy would be in the foreground with a shell that has put it into the background.
        kins.iter()
            .map(|kin| kin.pgid)
            .collect::<BTreeSet<i32>>()
            .into_iter()
            .for_each(|group| away.found_group(group));
        let have =
            kins.iter().map(|kin| kin.pid).filter(|&pid| away.member(pid).is_some() || away.has_zombie(pid));
        let pids = have.collect();
        let _ = away.host.tell(&ToHost::HaveDeputies { pids });
        if let Some(view) = &self.view {
            view.set_family(away.pids());
        }
        self.pids = away.pids();
    }
}

impl Away {
    fn bear(&mut self, kin: Kin, owner: Owner, users: &Users) -> Result<(), MoveError> {
        let unknown = || MoveError::Failed("no process of the job has its user".into());
        let creds = users.find(owner).ok_or_else(unknown)?;
        let maker = Maker::among(&self.pids(), kin, Some(creds))?;
        let (mut made, family) = (None, &mut self.family);
        let maker_pid = self.members[maker.at].deputy.pid();
        let relative = self.members.remove(maker.at).with_deputy(|deputy, image| {
            let (mut tracee, caught) = deputy.freeze()?;
            let born = maker.make(&mut tracee, libc::SIGCHLD, family);
            made = Some(born.and_then(|born| Deputy::park_again(born, image).map_err(RestoreError::from)));
            Deputy::park_prefilled(tracee, caught)
        });
        // Nobody would attend to the new deputy if its maker has been killed.
        let relative: Member = relative.inspect_err(|_: &TraceeError| {
            self.host.kill_guest(Some(maker_pid));
            made.take().into_iter().flatten().for_each(Deputy::kill_and_reap)
        })?;
        let deputy = made.unwrap_or(Err(RestoreError::Unfit("nobody has made it".into())));
        let born = deputy.map(|deputy| Member {
            stopping: None,
            ..Member::new(deputy, of_child(&relative.image, kin), maker.passes_on(&relative.carried), true)
        });
        self.members.insert(maker.at, relative);
        self.members.push(born.map_err(MoveError::failed)?);
        Ok(())
    }
}

/// The deputy that is to make that of a new process.
struct Maker<'a> {
    /// Its place among the deputies.
    at: usize,
    /// The new process.
    kin: Kin,
    /// The credentials of the new process, if the maker is another user's.
    other_user: Option<&'a CredsImage>,
}

impl<'a> Maker<'a> {
    /// Chooses the parent. If that has ended, it is a relative of the same user, or else one of root's. Those in the new
    /// process' session come first.
    fn among(deputies: &[i32], kin: Kin, creds: Option<&'a CredsImage>) -> Result<Maker<'a>, MoveError> {
        let owner = |pid: i32| rights::of(pid).ok().map(|creds| creds.owner());
        let is_alike = |&pid: &i32| creds.is_none_or(|creds| owner(pid) == Some(creds.owner()));
        let parent = deputies.iter().position(|&pid| pid == kin.ppid);
        let is_roots = |&pid: &i32| owner(pid).is_some_and(|(uid, _)| uid == 0);
        let is_in_session = |&pid: &i32| pid == kin.sid || session(pid) == Some(kin.sid);
        let at = parent
            .or_else(|| deputies.iter().position(|pid| is_in_session(pid) && is_alike(pid)))
            .or_else(|| deputies.iter().position(|pid| is_in_session(pid) && is_roots(pid)))
            .or_else(|| deputies.iter().position(is_alike))
            .or_else(|| deputies.iter().position(is_roots))
            .unwrap_or(0);
        let maker = deputies.get(at).ok_or(MoveError::Ended)?;
        Ok(Maker { at, kin, other_user: creds.filter(|_| !is_alike(maker)) })
    }

    /// Makes the process. The maker is frozen.
    fn make(
        &self,
        maker: &mut Tracee,
        exit_signal: i32,
        family: &mut BTreeSet<i32>,
    ) -> Result<Tracee, RestoreError> {
        let Kin { pid, ppid, pgid, sid } = self.kin;
        family.insert(pid);
        if maker.pid() == sid {
            // The deputy may not have heard yet that its guest has begun the session.
            births::relate(maker, sid, sid);
        }
        let mut born = match maker.pid() == ppid {
            true => births::bear(maker, pid, exit_signal)?,
            false => {
                let (born, between) = births::bear_orphan(maker, pid, sid, exit_signal)?;
                family.insert(between);
                born
            }
        };
        if let Some(Err(error)) = self.other_user.map(|creds| rights::change_user(&mut born, creds)) {
            births::unmake(maker, born)?;
            return Err(error);
        }
        births::relate(&mut born, pgid, sid);
        Ok(born)
    }

    /// The files that the new process has of the maker's.
    fn passes_on(&self, carried: &Carried) -> Carried {
        let mut carried = carried.of_child();
        if self.other_user.is_some() {
            carried.fds.clear();
        }
        carried
    }
}

/// The state of a new process: that of its maker, but for its relations.
fn of_child(maker: &ProcessImage, kin: Kin) -> ProcessImage {
    let mut image = maker.clone();
    (image.pid, image.ppid, image.pgid, image.sid) = (kin.pid, kin.ppid, kin.pgid, kin.sid);
    image.zombies.clear();
    image.threads.truncate(1);
    image
}

impl Homewards {
    /// Makes deputies for the processes that come home without having one, and for the zombies that lead their sessions. All
    /// other deputies are frozen.
    pub(super) fn bear_all(&mut self, images: &[ProcessImage], users: &Users) -> Result<(), MoveError> {
        let zombies = || images.iter().flat_map(|image| &image.zombies);
        let is_new = |one: &Relation| match one.ended {
            true => images.iter().any(|image| image.sid == one.pid) && session(one.pid).is_none(),
            false => self.frozen.iter().all(|frozen| frozen.image.pid != one.pid),
        };
        let new = relations::of_images(images).into_iter().filter(is_new);
        let kins: Vec<Kin> =
            new.map(|Relation { pid, ppid, pgid, sid, .. }| Kin { pid, ppid, pgid, sid }).collect();
        order_of_births(&kins).into_iter().map(|at| kins[at]).try_for_each(|kin| {
            let image = images.iter().find(|image| image.pid == kin.pid);
            let of_zombie =
                || zombies().find(|zombie| zombie.pid == kin.pid).map(|zombie| zombie.exit_signal);
            let exit_signal =
                image.map(|image| image.exit_signal).or_else(of_zombie).unwrap_or(libc::SIGCHLD);
            self.bear(kin, exit_signal, image, images, users)
        })
    }

    /// Makes one deputy. `image` is that of its process, unless that is a zombie.
    fn bear(
        &mut self,
        kin: Kin,
        exit_signal: i32,
        image: Option<&ProcessImage>,
        all: &[ProcessImage],
        users: &Users,
    ) -> Result<(), MoveError> {
        let deputies: Vec<i32> = self.frozen.iter().map(|frozen| frozen.image.pid).collect();
        // A host's image lacks some capabilities, but a standby has nothing else.
        let creds = image.map(|image| users.find(image.creds.owner()).unwrap_or(&image.creds));
        let maker = Maker::among(&deputies, kin, creds)?;
        let relative = &mut self.frozen[maker.at];
        let of = relative.tracee.pid();
        let is_heir = |image| all.iter().any(|parent| parent.pid == of && Heritage::is_for(image, parent));
        let heir = (image.is_some_and(is_heir) && maker.other_user.is_none()).then_some(kin.pid);
        self.memory.before_births(of, &mut relative.tracee, heir.as_slice()).map_err(MoveError::failed)?;
        let made = maker.make(&mut relative.tracee, exit_signal, &mut self.family);
        let restored = self.memory.after_births(of, &mut relative.tracee);
        let carried = maker.passes_on(&relative.carried);
        let known = of_child(&relative.image, kin);
        self.stand(made.map_err(MoveError::failed)?, known, carried, true);
        restored.map_err(MoveError::failed)
    }
}
