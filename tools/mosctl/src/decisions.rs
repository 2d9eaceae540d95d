//! Shows what the balancer has decided, and what it would have decided with other settings.

use super::show::when;
use api::client::Client;
use api::decisions::{self, Record, Simulation};
use api::{ApiError, ErrorKind, Request, Response};
use command_line::output::{self, unexpected};
use std::path::Path;
use std::time::Duration;

/// The value of `--from` for this node's own decisions.
const HISTORY: &str = "history";

/// Passes each of the daemon's records to `each`. The first error ends the stream.
fn of_daemon(
    client: &mut Client,
    since: Option<Duration>,
    mut each: impl FnMut(&Record) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let request = Request::Decisions { since_secs: since.map(|since| since.as_secs()) };
    let mut result = Ok(());
    let last = client.stream(&request, |response| {
        if let Response::Decided(record) = response {
            result = each(record);
        }
        result.is_ok()
    })?;
    result?;
    match last {
        None | Some(Response::Done) => Ok(()),
        Some(other) => Err(unexpected(&other)),
    }
}

/// Prints each change of the balancer's decisions. With `json`, each is an object on a line of its own, which
/// `simulate --from` can read.
pub fn history(client: &mut Client, since: Option<Duration>, json: bool) -> Result<(), ApiError> {
    of_daemon(client, since, |record| {
        if json {
            output::json(record);
        } else {
            for (pid, sentence) in record.sentences() {
                output::line(&format!("{}  {pid:>7}  {sentence}", when(record.unix_ms)));
            }
        }
        Ok(())
    })
}

/// Decides again with other settings, and prints the decisions that differ.
pub fn simulate(
    client: &mut Client,
    from: &str,
    changes: &[(String, String)],
    since: Option<Duration>,
    json: bool,
) -> Result<(), ApiError> {
    let wrong =
        |why: &str| output::error(ErrorKind::Usage, "nothing was simulated", why, "see `mosctl policy show`");
    decisions::check(changes).map_err(|why| wrong(&why))?;
    let mut simulation = Simulation::default();
    let mut again = |record: &Record| simulation.add(record, changes).map_err(|why| wrong(&why.to_string()));
    if from.eq_ignore_ascii_case(HISTORY) {
        of_daemon(client, since, again)?;
    } else {
        let records = decisions::read(Path::new(from)).map_err(|why| {
            let next = "name a file that `mosctl history --decisions --json` has written, or `history`";
            output::error(ErrorKind::Failed, &format!("{from} cannot be read"), &why.to_string(), next)
        })?;
        records.into_iter().try_for_each(|record| again(&record))?;
    }
    if json {
        output::json(&simulation);
        return Ok(());
    }
    for one in &simulation.differences {
        output::line(&format!(
            "{}  {:>7}  {}: {}",
            when(one.unix_ms),
            one.pid,
            one.before,
            one.before_reason
        ));
        output::line(&format!("{:>21}{}: {}", "now  ", one.after, one.after_reason));
    }
    output::line(&format!(
        "{} decisions at {} moments: {} moves before, {} now",
        simulation.decisions, simulation.moments, simulation.moves_before, simulation.moves_after
    ));
    if simulation.moments_in_part > 0 {
        output::line(&format!(
            "Of {} moments only the nodes that mattered then were kept: others might be chosen now",
            simulation.moments_in_part
        ));
    }
    Ok(())
}
