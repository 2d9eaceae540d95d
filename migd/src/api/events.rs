//! Carries out `mosctl events`.

use super::answers::Answers;
use super::views;
use crate::Daemon;
use crate::node::users::Caller;
use api::events::Event;
use api::{ApiError, ErrorKind, Response, error};
use tokio::sync::broadcast::error::RecvError;

/// Sends a client the events from the time `since_ms` on, and with `follow` all further ones.
pub async fn stream(
    daemon: &Daemon,
    caller: Caller,
    since_ms: Option<u64>,
    follow: bool,
    answers: &Answers,
) -> Result<Response, ApiError> {
    // One lock for both, so that no event is missed or told twice.
    let (past, mut coming) = {
        let events = &daemon.lock().events;
        (since_ms.map_or_else(Vec::new, |since_ms| events.since(since_ms)), events.listen())
    };
    let mut past = past.into_iter();
    loop {
        let event = match past.next() {
            Some(event) => event,
            None if !follow => break,
            None => match coming.recv().await {
                Ok(event) => event,
                Err(RecvError::Closed) => break,
                Err(RecvError::Lagged(missed)) => {
                    let (what, why) =
                        (format!("{missed} events were missed"), "they came faster than they were read");
                    return Err(error(ErrorKind::Failed, what, why, "read faster, or send them to a file"));
                }
            },
        };
        if !answers.send(Response::Event(Box::new(seen_by(&event, caller)))).await {
            break;
        }
    }
    Ok(Response::Done)
}

fn seen_by(event: &Event, caller: Caller) -> Event {
    let mut event = event.clone();
    if let Some(job) = event.job.as_mut().filter(|job| !caller.is_root() && job.uid != caller.uid) {
        job.hide();
    }
    if let Some(migration) = &mut event.migration {
        views::hide_reason(migration, caller);
    }
    event
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::Events;
    use api::jobs::JobInfo;

    #[test]
    fn only_the_owner_and_root_read_what_was_typed() {
        let mut events = Events::new("n1");
        let (command, stdout) = ("/bin/mysql -psecret".into(), "/home/ada/secret".into());
        events.job_started(JobInfo { uid: 7, command, stdout, ..JobInfo::default() });
        let shown = |event: &Event| serde_json::to_string(event).expect("JSON").contains("secret");
        let seen = [0, 7, 8].map(|uid| shown(&seen_by(&events.since(0)[0], Caller { uid, pid: 1 })));
        assert_eq!(seen, [true, true, false]);
        assert!(!shown(&events.headlines(1)[0]));
    }
}
