//! The last step of a way home for a job with connections that wait to be accepted ([`checkpoint::dump::sockets::backlog`]).

use super::move_home::Homewards;
use super::{Home, MoveError};
use crate::commit::HomeEvent;
use crate::messages::session::{StepKind, ToHost};
use checkpoint::image::codec;
use checkpoint::image::sockets::Unaccepted;
use checkpoint::restore::backlog;

impl Homewards {
    /// Lets the host leave such connections out of the image.
    pub(super) fn offer_backlog(&self, home: &mut Home) {
        home.backlog.clear();
        if let Some(most) = backlog::room() {
            // A link that is lost shows in the next step.
            let _ = self.host.tell(&ToHost::TakesBacklog { epoch: self.course.epoch, most });
        }
    }

    /// Fetches and makes the connections, if the host has told of any. The deputies are filled. Returns
    /// [`HomeEvent::Sent`] if the move goes on.
    pub(super) fn take_backlog(&mut self, home: &mut Home) -> HomeEvent {
        if std::mem::take(&mut home.backlog).is_empty() || self.course.dry_run {
            return HomeEvent::Sent;
        }
        home.limit.commit();
        if let Some(lost) = self.course.tell_source(home, &self.host, StepKind::SendBacklog).pop() {
            return lost;
        }
        let heard = home.hear(self.parties(), None);
        if heard.event == HomeEvent::SourceLost {
            return self.course.heard(heard);
        }
        let made = heard.error.map_or(Ok(()), Err).and_then(|()| {
            let all = home.backlog.drain(..).map(|bytes| codec::decode(&bytes));
            let all: Vec<Unaccepted> = all.collect::<Result<_, _>>().map_err(MoveError::failed)?;
            let images = self.frozen.first().map_or(&[][..], |first| &first.image.files.sockets);
            backlog::connect_all(&self.sockets, images, &all).map_err(MoveError::failed)
        });
        let Err(error) = made else { return HomeEvent::Sent };
        self.course.why = Some(MoveError::Destroyed(error.why()));
        HomeEvent::TargetFailed
    }
}
