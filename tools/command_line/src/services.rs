//! Asks for services and routes, and writes them as tables.

use crate::output;
use api::{ApiError, ErrorKind};
use queue_api::client::Client;
use queue_api::services::{CopyEntry, Listing, Route, ServiceEntry};
use std::path::Path;

/// All services and routes. A cluster that has never used its queue has none.
pub fn listing(socket: Option<&Path>) -> Result<Listing, ApiError> {
    match Client::connect_if_used(socket) {
        Err(error) if error.kind == ErrorKind::Usage => Ok(Listing::default()),
        client => client?.services(),
    }
}

/// Like [`listing`]. Without the server, this is what this node's proxy serves, and standard error says so.
pub fn last_listing(socket: Option<&Path>) -> Result<Listing, ApiError> {
    listing(socket).or_else(|error| {
        let own = queue_api::client::own_routes(socket).ok().filter(|own| !own.routes.is_empty());
        let Some(own) = own.filter(|_| error.kind == ErrorKind::NodeDown) else { return Err(error) };
        eprintln!(
            "mosctl: {} ({}), so this is only what this node's proxy serves",
            error.what,
            output::clean(&error.why)
        );
        Ok(own)
    })
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// A line for each copy, and for each service without one.
pub fn copies(listing: &Listing) -> String {
    let rows = |service: &ServiceEntry| {
        let row = |copy: Option<&CopyEntry>| {
            vec![
                service.name.clone(),
                service.user.clone(),
                format!("{}/{}", or_dash(copy.map(|copy| copy.number)), service.wanted),
                or_dash(copy.map(|copy| copy.state)),
                or_dash(copy.and_then(|copy| copy.node.as_ref())),
                or_dash(copy.and_then(|copy| copy.endpoint)),
                or_dash(copy.map(|copy| copy.restarts)),
                or_dash(copy.and_then(|copy| copy.note.as_ref())),
            ]
        };
        Vec::from_iter(
            service.copies.iter().map(Some).chain(service.copies.is_empty().then_some(None)).map(row),
        )
    };
    let headings = ["SERVICE", "USER", "COPY", "STATE", "NODE", "ADDRESS", " RESTARTS", "NOTE"];
    output::table(&headings, &Vec::from_iter(listing.services.iter().flat_map(rows)))
}

/// A line for each route.
pub fn routes(listing: &Listing) -> String {
    let row = |route: &Route| {
        let troubles =
            Vec::from_iter(listing.troubles(route).into_iter().map(|(node, why)| format!("{node}: {why}")));
        vec![
            route.port.to_string(),
            route.protocol.to_string(),
            or_dash(route.host.as_ref()),
            or_dash(route.path.as_ref()),
            route.service.clone(),
            or_dash(
                route.address.map(|ip| format!("{ip} on {}", listing.holder(route).unwrap_or("no node"))),
            ),
            or_dash((!troubles.is_empty()).then(|| troubles.join("; "))),
        ]
    };
    let headings = [" PORT", "PROTOCOL", "HOST", "PATH", "SERVICE", "ADDRESS", "TROUBLE"];
    output::table(&headings, &Vec::from_iter(listing.routes.iter().map(row)))
}
