//! `mosctl route`.

use crate::services::{ask, await_listing};
use api::{ApiError, ErrorKind};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use command_line::arguments::Common;
use command_line::{output, services};
use queue_api::client::Client;
use queue_api::services::{Listing, Protocol, Route, Wish};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// How long the nodes may take to follow a change.
const LIMIT: Duration = Duration::from_secs(8);

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Have every node lead the requests at a port to the healthy copies of a service; returns when they do
    Add {
        #[command(flatten)]
        requests: Requests,
        /// One of your services
        service: String,
        /// What the port speaks. With tls, the copies have the certificates
        #[arg(long, default_value = "http", value_parser = protocol())]
        protocol: Protocol,
        /// An address of the local network that one node has, and another one when that dies (root only)
        #[arg(long, value_name = "IP")]
        address: Option<IpAddr>,
    },
    /// All routes
    List,
    /// Remove a route; its connections go on
    Remove(Requests),
}

#[derive(Debug, clap::Args)]
pub struct Requests {
    /// The port
    port: u16,
    /// Only requests for this name, such as www.example.org or *.example.org: the Host of HTTP, or the server name of TLS
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Only requests of HTTP whose paths begin like this
    #[arg(long, value_name = "PREFIX")]
    path: Option<String>,
}

fn protocol() -> impl TypedValueParser<Value = Protocol> {
    let find =
        |wanted: String| Protocol::ALL.into_iter().find(|(_, name)| *name == wanted).unwrap_or_default().0;
    PossibleValuesParser::new(Protocol::ALL.map(|(_, name)| name)).map(find)
}

impl Requests {
    /// The host and the path as clients send them.
    fn route(&self) -> Route {
        let in_url = |byte: u8| {
            if byte.is_ascii_graphic() { char::from(byte).to_string() } else { format!("%{byte:02X}") }
        };
        let path = self.path.as_ref().map(|path| path.bytes().map(in_url).collect());
        let host = self.host.as_ref().map(|host| host.trim_end_matches('.').to_ascii_lowercase());
        Route { port: self.port, host, path, ..Route::default() }
    }
}

/// Makes a change, and waits until all proxies have followed it and the route's address has a node.
fn change(client: &mut Client, wish: Wish, route: &Route) -> Result<Listing, ApiError> {
    ask(client, wish)?;
    let (begun, mut version) = (Instant::now(), None);
    await_listing(client, |listing| {
        let version = *version.get_or_insert(listing.version);
        let is_followed = listing.proxies.values().all(|proxy| proxy.version >= version);
        let has_address = route.address.is_none()
            || listing.holder(route).is_some()
            || listing
                .proxies
                .values()
                .all(|proxy| route.address.is_some_and(|ip| proxy.foreign_addresses.contains(&ip)))
            || listing.troubles(route).len() == listing.proxies.len();
        (is_followed && has_address || begun.elapsed() > LIMIT).then(|| listing.clone())
    })
}

/// Whether a machine outside of the cluster answers for the route's address.
fn is_in_use(listing: &Listing, route: &Route) -> bool {
    let is_foreign = |ip| listing.proxies.values().any(|proxy| proxy.foreign_addresses.contains(&ip));
    listing.holder(route).is_none() && route.address.is_some_and(is_foreign)
}

fn add(client: &mut Client, route: Route) -> Result<(), ApiError> {
    let failed = |kind, why: &str, next: &str| output::error(kind, "the route was not added", why, next);
    let listing = change(client, Wish::AddRoute(route.clone()), &route)?;
    let troubles = listing.troubles(&route);
    let failure = match troubles.first() {
        Some((_, why)) if troubles.len() == listing.proxies.len() => {
            failed(ErrorKind::Failed, why, "see to that on each node, and add it again")
        }
        _ if let Some(ip) = route.address.filter(|_| is_in_use(&listing, &route)) => failed(
            ErrorKind::Refused,
            &format!("a machine or a job has the address {ip}"),
            "choose another one",
        ),
        _ if route.address.is_some() && listing.holder(&route).is_none() => failed(
            ErrorKind::Failed,
            "no node has taken its address",
            "choose one of the nodes' network that the setting `job_addresses` has",
        ),
        _ => {
            troubles.iter().for_each(|(node, why)| {
                eprintln!("mosctl: {}", output::clean(&format!("{node} does not serve it yet: {why}")))
            });
            return Ok(());
        }
    };
    ask(client, Wish::RemoveRoute(route)).and(Err(failure))
}

pub fn run(verb: &Verb, common: &Common) -> Result<(), ApiError> {
    let socket = common.socket.socket.as_deref();
    match verb {
        Verb::List => {
            let listing = services::last_listing(socket)?;
            match common.json {
                true => {
                    output::json(&serde_json::json!({ "routes": listing.routes, "proxies": listing.proxies }))
                }
                false => output::raw(&services::routes(&listing)),
            }
            return Ok(());
        }
        Verb::Add { requests, service, protocol, address } => {
            let route = Route {
                service: service.clone(),
                protocol: *protocol,
                address: address.map(|ip| ip.to_canonical()),
                ..requests.route()
            };
            add(&mut Client::connect(socket)?, route)?
        }
        Verb::Remove(requests) => drop(change(
            &mut Client::connect(socket)?,
            Wish::RemoveRoute(requests.route()),
            &requests.route(),
        )?),
    }
    crate::done(api::Response::Done, common.json)
}
