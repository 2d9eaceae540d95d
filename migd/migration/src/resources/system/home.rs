//! Home's answers about its machine.

use super::messages::Question;
use super::uname;
use crate::job::Job;
use crate::resources::interface::{Answered, Asked, HomeSide};
use checkpoint::image::cpu::CpuImage;
use checkpoint::restore::has_protection_keys;
use wire::session::Reply;

/// Home's kernel has all the answers.
#[derive(Default)]
pub struct AtHome;

impl HomeSide for AtHome {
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
