//! The last step of a way home for a job with connections that wait to be accepted ([`checkpoint::dump::sockets::backlog`]).

use super::MoveHome;
use crate::error::MoveError;
use crate::home::Home;
use crate::transfer::commit::HomeEvent;
use checkpoint::image::codec;
use checkpoint::image::sockets::Unaccepted;
use checkpoint::restore::backlog;
use wire::session::{StepKind, ToHost};

impl MoveHome {
    /// Lets the host leave such connections out of the image.
    pub fn offer_backlog(&self, home: &mut Home) {
        home.moves.backlog.clear();
        if let Some(most) = backlog::room() {
            // A link that is lost shows in the next step.
            let _ = self.host.tell(&ToHost::TakesBacklog { epoch: self.move_state.epoch, most });
        }
    }

    /// Fetches and makes the connections, if the host has told of any. The deputies are filled. Returns
    /// [`crate::transfer::commit::HomeEvent::Sent`] if the move goes on.
    pub fn take_backlog(&mut self, home: &mut Home) -> HomeEvent {
        if std::mem::take(&mut home.moves.backlog).is_empty() || self.move_state.dry_run {
            return HomeEvent::Sent;
        }
        home.moves.limit.is_committed = true;
        if let Some(lost) = self.move_state.tell_source(home, &self.host, StepKind::SendBacklog).pop() {
            return lost;
        }
        let heard = home.hear(self.parties(), None);
        if heard.event == HomeEvent::SourceLost {
            return self.move_state.heard(heard);
        }
        let made = heard.error.map_or(Ok(()), Err).and_then(|()| {
            let all = home.moves.backlog.drain(..).map(|bytes| codec::decode(&bytes));
            let all: Vec<Unaccepted> = all.collect::<Result<_, _>>().map_err(MoveError::failed)?;
            let images = self.frozen.first().map_or(&[][..], |first| &first.image.files.sockets);
            backlog::connect_all(&self.sockets, images, &all).map_err(MoveError::failed)
        });
        let Err(error) = made else { return HomeEvent::Sent };
        self.move_state.why = Some(MoveError::Destroyed(error.why()));
        HomeEvent::TargetFailed
    }
}
