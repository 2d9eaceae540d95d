//! Deputies of processes that were born on a host ([`checkpoint::deputy::births`]). Home makes them when the host tells of
//! the processes, and at the latest when these come home.

use super::carry::Carried;
use super::move_home::Homewards;
use super::{Away, Home, Member, MoveError, Place, record};
use crate::messages::session::ToHost;
use crate::sandbox::Kin;
use checkpoint::deputy::{Deputy, births};
use checkpoint::image::ProcessImage;
use checkpoint::restore::RestoreError;
use checkpoint::tracee::{Tracee, TraceeError};
use std::collections::BTreeSet;

impl Home {
    /// Makes deputies for processes that were born on the host, parents first, and tells the host which of them have one.
    pub(super) fn born(&mut self, kins: &[Kin]) {
        let Place::Away(away) = &mut self.place else { return };
        if let Err(error) = record::name(&self.args.record, away.pids(), kins.iter().map(|kin| kin.pid)) {
            tracing::warn!(%error, "new deputies would be left if this shepherd were killed");
        }
        for kin in kins {
            if away.member(kin.pid).is_some() {
                continue;
            }
            if let Err(error) = away.bear(*kin) {
                tracing::warn!(pid = kin.pid, %error, "a process that was born away cannot be seen at home");
            } else if let Some(member) = away.member(kin.pid) {
                self.witnesses.welcome(&mut member.deputy);
            }
        }
        // In its parent's group, a deputy would be in the foreground with a shell that has put it into the background.
        kins.iter()
            .map(|kin| kin.pgid)
            .collect::<BTreeSet<i32>>()
            .into_iter()
            .for_each(|group| away.found_group(group));
        let have = kins.iter().map(|kin| kin.pid).filter(|&pid| away.member(pid).is_some()).collect();
        let _ = away.host.tell(&ToHost::HaveDeputies { pids: have });
        if let Some(view) = &self.view {
            view.set_family(away.pids());
        }
        self.pids = away.pids();
    }
}

impl Away {
    fn bear(&mut self, kin: Kin) -> Result<(), MoveError> {
        // The process of an ended parent is made by any relative.
        let of_parent = self.members.iter().position(|member| member.deputy.pid() == kin.ppid);
        let at = of_parent.unwrap_or(0);
        if at >= self.members.len() {
            return Err(MoveError::Ended);
        }
        let (mut made, family) = (None, &mut self.family);
        let relative = self.members.remove(at).with_deputy(|deputy, image| {
            let (mut tracee, caught) = deputy.freeze()?;
            let orphaned = of_parent.is_none();
            made = Some(
                child(&mut tracee, kin, libc::SIGCHLD, orphaned, family)
                    .and_then(|born| Deputy::park_again(born, image).map_err(RestoreError::from)),
            );
            Deputy::park_prefilled(tracee, caught)
        });
        let relative: Member = relative.map_err(|error: TraceeError| MoveError::from(error))?;
        let deputy = made.unwrap_or(Err(RestoreError::Unfit("nobody has made it".into())));
        let born = deputy.map(|deputy| Member {
            stopping: None,
            ..Member::new(deputy, of_child(&relative.image, kin), relative.carried.of_child(), true)
        });
        self.members.insert(at, relative);
        self.members.push(born.map_err(MoveError::failed)?);
        Ok(())
    }
}

/// Makes a process of a frozen relative.
fn child(
    relative: &mut Tracee,
    kin: Kin,
    exit_signal: i32,
    is_orphan: bool,
    family: &mut BTreeSet<i32>,
) -> Result<Tracee, RestoreError> {
    family.insert(kin.pid);
    let mut born = match is_orphan {
        true => {
            let (born, between) = births::bear_orphan(relative, kin.pid, exit_signal)?;
            family.insert(between);
            born
        }
        false => births::bear(relative, kin.pid, exit_signal)?,
    };
    births::relate(&mut born, kin.pgid, kin.sid);
    Ok(born)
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
    /// Makes the deputy of a process that comes home without having one. Its parent's is frozen.
    pub(super) fn bear(&mut self, image: &ProcessImage) -> Result<(), MoveError> {
        let of_parent = self.frozen.iter().position(|frozen| frozen.image.pid == image.ppid);
        let Some(relative) = self.frozen.get_mut(of_parent.unwrap_or(0)) else {
            return Err(MoveError::Ended);
        };
        let kin = Kin { pid: image.pid, ppid: image.ppid, pgid: image.pgid, sid: image.sid };
        let born = child(&mut relative.tracee, kin, image.exit_signal, of_parent.is_none(), &mut self.family);
        let tracee = born.map_err(MoveError::failed)?;
        let carried = relative.carried.of_child();
        let known = of_child(&relative.image, kin);
        self.stand(tracee, known, carried, true);
        Ok(())
    }
}

/// Has the deputy of a process that was born away run the program that the process runs. Only so `/proc/PID/exe` is right
/// for every user. The descriptors that the deputy then has are not known any more.
pub(super) fn run_program(
    mut tracee: Tracee,
    image: &ProcessImage,
    carried: &mut Carried,
) -> Result<Tracee, TraceeError> {
    let has_it = linux::proc::link(tracee.pid(), "exe").is_ok_and(|now| now == image.mm.exe);
    if has_it {
        return Ok(tracee);
    }
    // A new program keeps the descriptors with locks, and perhaps others.
    carried.fds.retain(|fd, _| carried.locked.contains(fd));
    checkpoint::deputy::set_cloexec(
        &mut tracee,
        &carried.fds.keys().map(|&fd| (fd, false)).collect::<Vec<_>>(),
    )?;
    let (mut tracee, executed) = tracee.execute(&image.mm.exe);
    if let Err(error) = executed {
        let program = String::from_utf8_lossy(&image.mm.exe).into_owned();
        tracing::warn!(pid = image.pid, program, %error, "/proc/PID/exe of a process names its parent's program");
    }
    let avoid: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
    tracee.install_stub(&avoid)?;
    Ok(tracee)
}
