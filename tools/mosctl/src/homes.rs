//! The verbs that give jobs other homes.

use api::client::Client;
use api::{ApiError, ErrorKind, Request, Response};
use command_line::output::{self, unexpected};

/// Carries out a request for other homes, and names the jobs that have got one. An error names what has to stay on `node`.
pub fn change(client: &mut Client, request: &Request, node: &str, json: bool) -> Result<(), ApiError> {
    let answer = client.call(request)?;
    let Response::Rehomed { moved, staying } = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&serde_json::json!({ "moved": moved, "staying": staying }));
    } else {
        moved.iter().for_each(|one| output::line(&format!("job {} has its home on {}", one.job, one.home)));
    }
    if staying.is_empty() {
        return Ok(());
    }
    let (what, next) =
        (format!("{node} cannot be switched off yet"), "wait for these or end them, and evacuate it again");
    Err(ApiError { blockers: staying, ..output::error(ErrorKind::NotMigratable, &what, "", next) })
}
