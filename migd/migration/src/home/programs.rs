//! Keeps deputies in step with the programs that their guests start away ([`checkpoint::deputy::program`]).

use super::move_home::Homewards;
use super::{Home, Member, MoveError, Place};
use crate::messages::session::Program;
use checkpoint::deputy::{Appearance, pass_one, program, rights};
use checkpoint::image::ProcessImage;
use std::os::fd::AsFd;

/// A mapping that home may have no room for, bytes. Without one, the freeze is spared a trial of the program.
const LARGE: u64 = 256 << 20;

impl Home {
    /// Gives a deputy the appearance of its guest, and its program if the host has named that. `true`: the shepherd's work is done.
    pub(super) fn appears(&mut self, pid: i32, appearance: &Appearance, program: &Program) -> bool {
        let Place::Away(away) = &mut self.place else { return false };
        self.witnesses.look_again();
        // The host tells it again if the move fails.
        let may_change =
            |member: &Member| member.deputy.pid() == pid && member.born && !member.is_being_filled;
        let Some(at) = away.members.iter().position(may_change) else { return false };
        let mut member = away.members.remove(at);
        let now = self.view.as_ref().and_then(|view| view.inode_of_program(pid));
        if program.path.len() < libc::PATH_MAX as usize && Some(program.inode) != now {
            member.kept_until = None;
            let open = || self.view.as_ref()?.file_for_reading(program.inode);
            member.deputy =
                match member.deputy.take_program(&program.path, open, &appearance.command, &mut member.image)
                {
                    Ok(deputy) => deputy,
                    Err(error) => {
                        super::deputies::note_loss(pid, &error);
                        return self.deputy_died(pid, "the deputy is gone");
                    }
                };
        }
        if let Err(error) = member.deputy.appear_as(appearance, &member.image) {
            tracing::debug!(pid, %error, "a deputy keeps its old name");
        }
        away.members.insert(at, member);
        false
    }

    /// Whether a deputy has the program of its guest's image, whose name may be another file's by now.
    fn has_program(&self, image: &ProcessImage) -> bool {
        match image.mm.nameless_program() {
            Some(file) => {
                self.view.as_ref().and_then(|view| view.inode_of_program(image.pid)) == Some(file.ino)
            }
            None => linux::proc::link(image.pid, "exe").is_ok_and(|now| now == image.mm.exe),
        }
    }
}

impl Homewards {
    /// Has the frozen deputy at this place execute a program of which home had not heard.
    pub(super) fn run_program(
        &mut self,
        at: usize,
        image: &ProcessImage,
        home: &Home,
    ) -> Result<(), MoveError> {
        let frozen = &mut self.frozen[at];
        if image.creds.no_new_privs {
            rights::forbid_new(&mut frozen.tracee)?;
        }
        // A host sends memory ahead only of programs that it has named, and the deputy has tried those.
        let has_memory = self.memory.prefills.get(&image.pid).is_some_and(|it| it.lock().is_whole());
        if has_memory || home.has_program(image) {
            return Ok(());
        }
        let avoid: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
        let is_large = avoid.iter().any(|(start, end)| end.saturating_sub(*start) >= LARGE);
        // A program that was removed or replaced is executed through a descriptor, which the rebuild closes.
        let path = match home.view.as_ref().and_then(|view| view.file_at(image.mm.program())) {
            Some(file) => program::path_of(pass_one(&mut frozen.tracee, file.as_fd())?),
            None => image.mm.exe.clone(),
        };
        if is_large && !program::can_execute(&mut frozen.tracee, &path) {
            return Ok(());
        }
        self.memory.take(image.pid);
        self.memory.heritages.remove(&image.pid);
        let mut frozen = self.frozen.remove(at);
        frozen.tracee = program::execute(frozen.tracee, &path, &image.mm.exe, &mut frozen.image, &avoid)
            .inspect_err(|_| self.host.kill_guest(Some(image.pid)))?;
        self.frozen.insert(at, frozen);
        Ok(())
    }
}
