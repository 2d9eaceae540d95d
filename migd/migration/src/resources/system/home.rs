//! Home's answers about its machine.

use super::messages::{OtherTerminals, Question};
use super::uname;
use crate::error::MoveError;
use crate::job::Job;
use crate::job::host_link::HostLink;
use crate::resources::interface::{Answered, Asked, HomeSide};
use checkpoint::image::ProcessImage;
use checkpoint::image::cpu::CpuImage;
use checkpoint::restore::has_protection_keys;
use linux::proc::status::Stat;
use wire::session::Reply;

/// The facts that hosts get beside the answers of home's kernel.
#[derive(Default)]
pub struct AtHome {
    other_terminals: OtherTerminals,
}

impl HomeSide for AtHome {
    fn announce(&self, target: &HostLink) {
        if !self.other_terminals.0.is_empty() {
            target.notify(self.other_terminals.clone());
        }
    }

    fn seal(&mut self, _: &Job, target: &HostLink, images: &[ProcessImage]) -> Result<(), MoveError> {
        let terminal = |image: &ProcessImage| Stat::read(image.pid).ok()?.number(7);
        // Each session has one terminal, so most jobs need no look.
        let Some((first, rest)) = images.split_first() else { return Ok(()) };
        let others = rest.iter().filter(|image| image.sid != first.sid);
        let others = others.filter(|image| ![Some(0), terminal(first)].contains(&terminal(image)));
        self.other_terminals = OtherTerminals(others.map(|image| image.sid).collect());
        self.announce(target);
        Ok(())
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        let reply = match asked.question.open()? {
            Question::Uname => Ok(Reply { result: 0, bytes: uname::answer() }),
            Question::HasProtectionKeys => Ok(Reply::number(has_protection_keys(CpuImage::here()))),
            Question::MakesUring(layout) => job.users.first().map(|user| {
                Reply::number(
                    user.act(linux::uring::Layout::of_new_ring).is_ok_and(|made| made == Ok(layout)),
                )
            }),
        };
        Some(reply.map(Some))
    }
}
