//! Services, routes and traffic, as text.

use api::ApiError;
use command_line::arguments::Socket;
use command_line::{output, services, traffic};

/// The most talkers.
const MOST: usize = 50;

/// Asks for all of it. A part that cannot be had is named, and the others are shown.
pub fn text(socket: &Socket) -> Result<String, ApiError> {
    let socket = socket.socket.as_deref();
    let found = traffic::flows(socket, true)?;
    let mut parts = match services::listing(socket) {
        Ok(listing) => vec![services::copies(&listing), services::routes(&listing)],
        Err(error) => vec![format!("services are missing: {}\n", output::clean(&error.why))],
    };
    parts.extend([traffic::talkers(&found, MOST), traffic::links(&found)]);
    parts.extend(found.gaps.iter().map(|why| format!("flows are missing: {}\n", output::clean(why))));
    Ok(parts.join("\n"))
}

/// The same for programs.
pub fn json(socket: &Socket) -> Result<serde_json::Value, ApiError> {
    let socket = socket.socket.as_deref();
    let (listing, found) = (services::listing(socket)?, traffic::flows(socket, true)?);
    let talkers = found.top_talkers(MOST);
    Ok(
        serde_json::json!({ "services": listing.services, "routes": listing.routes, "talkers": talkers, "links": found.links, "gaps": found.gaps }),
    )
}
