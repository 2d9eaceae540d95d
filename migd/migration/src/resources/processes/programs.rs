//! Keeps deputies in step with the programs that their guests start away ([`checkpoint::deputy::program`]).

use crate::job::deputies::{self, Member};
use crate::job::{Job, Place};
use checkpoint::deputy::Appearance;
use checkpoint::image::ProcessImage;
use wire::session::Program;

/// Gives a deputy the appearance of its guest, and its program if the host has named that. `false`: the deputy is gone.
pub fn appears(job: &mut Job, pid: i32, appearance: &Appearance, program: &Program) -> bool {
    let Place::Away(away) = &mut job.place else { return true };
    job.witnesses.look_again();
    // The host tells it again if the move fails.
    let may_change = |member: &Member| member.inner_pid() == pid && member.forked && !member.is_being_filled;
    let Some(at) = away.members.iter().position(may_change) else { return true };
    let mut member = away.members.remove(at);
    let pid = member.deputy.pid();
    let now = job.view.as_ref().and_then(|view| view.inode_of_program(pid));
    if program.path.len() < libc::PATH_MAX as usize && Some(program.inode) != now {
        member.kept_until = None;
        let open = || job.view.as_ref()?.file_for_reading(program.inode);
        member.deputy =
            match member.deputy.take_program(&program.path, open, &appearance.command, &mut member.image) {
                Ok(deputy) => deputy,
                Err(error) => {
                    deputies::note_loss(pid, &error);
                    return false;
                }
            };
    }
    if let Err(error) = member.deputy.appear_as(appearance, &member.image) {
        tracing::debug!(pid, %error, "a deputy keeps its old name");
    }
    away.members.insert(at, member);
    true
}

/// Whether a deputy has the program of its guest's image, whose name may be another file's by now.
pub fn has_program(job: &Job, deputy: i32, image: &ProcessImage) -> bool {
    match image.mm.nameless_program() {
        Some(file) => job.view.as_ref().and_then(|view| view.inode_of_program(deputy)) == Some(file.ino),
        None => linux::proc::link(deputy, "exe").is_ok_and(|now| now == image.mm.exe),
    }
}
