//! Writes HAProxy's configuration. Names of services and hosts have only harmless characters, and all of a path but its letters is
//! written as escapes, so no user's text can become a directive.

use queue::{Pool, Table};
use queue_api::services::{Protocol, Route};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// The name of a backend's last resort. It is a privileged port that nothing uses, so a request is refused there, and is tried again
/// until a copy is back. HAProxy pauses between such tries only if the refusal comes from the network.
pub const WAITING_ROOM: &str = "wait";

/// A copy that refuses, or is silent for 300 ms, costs the client nothing but that time. A request that has reached a copy is never
/// sent again. `LIMIT` stands for the setting `transfer_limit`.
const DEFAULTS: &str = "
defaults
  timeout connect 300ms
  timeout queue 10s
  timeout client LIMIT
  timeout server LIMIT
  timeout tunnel 24d
  timeout http-request 30s
  timeout http-keep-alive 1m
  retries 50
  option redispatch 1
  option tcpka
  balance leastconn

backend none
  mode http
  http-request return status 404
";

/// Adds the client's address to the header that it may have. Many servers read only the first of two such headers.
const FORWARDED_FOR: &str = "acl is_forwarded req.fhdr(x-forwarded-for) -m found
  http-request set-header X-Forwarded-For \"%[req.fhdr(x-forwarded-for)], %[src]\" if is_forwarded
  http-request set-header X-Forwarded-For %[src] unless is_forwarded";

/// The backend for a route's requests.
pub fn backend(route: &Route) -> String {
    format!("{}:{}", route.protocol, route.service)
}

/// The name of a copy in its backend.
pub fn server_name(endpoint: SocketAddr) -> String {
    format!("{}:{}", endpoint.ip(), endpoint.port())
}

/// The words behind that name. The checks find a dead node long before the cluster does, and are reset before a copy can accept them.
/// Idle connections are closed soon, as they would keep a copy from moving.
pub fn server(endpoint: SocketAddr, weight: u32, pool: &Pool) -> String {
    let most = pool.max_requests.unwrap_or(0).min(1 << 20);
    format!(
        "{endpoint} weight {weight} maxconn {most} check inter 300ms fall 2 rise 1 pool-max-conn -1 pool-purge-delay 250ms"
    )
}

fn escaped(text: &[u8]) -> String {
    let of_byte = |byte: &u8| {
        if byte.is_ascii_alphanumeric() || b"/.".contains(byte) {
            char::from(*byte).to_string()
        } else {
            format!("\\x{byte:02x}")
        }
    };
    text.iter().map(of_byte).collect()
}

/// The condition under which a request takes a route.
fn condition(route: &Route) -> String {
    let name = if route.protocol == Protocol::Http { "req.hdr(host),field(1,:)" } else { "req.ssl_sni" };
    let host = route.host.iter().map(|host| match host.strip_prefix('*') {
        Some(end) => format!(" {{ {name} -i -m end -- {} }}", escaped(end.as_bytes())),
        None => format!(" {{ {name} -i -m str -- {} }}", escaped(host.as_bytes())),
    });
    let all: String = host
        .chain(route.path.iter().map(|path| format!(" {{ path -m beg -- {} }}", escaped(path.as_bytes()))))
        .collect();
    if all.is_empty() { all } else { format!(" if{all}") }
}

fn frontend(routes: &[&Route], has_ipv6: bool) -> Vec<String> {
    let (Route { port, protocol, .. }, mut routes) = (routes[0], routes.to_vec());
    let mut lines = vec![format!("frontend {port}"), format!("  bind 0.0.0.0:{port}")];
    lines.extend(has_ipv6.then(|| format!("  bind [::]:{port} v6only")));
    let own: &[&str] = match protocol {
        Protocol::Http => {
            &["mode http", FORWARDED_FOR, "option idle-close-on-response", "default_backend none"]
        }
        Protocol::Tls if routes.iter().any(|route| route.host.is_some()) => {
            &["tcp-request inspect-delay 10s", "tcp-request content accept if { req.ssl_hello_type 1 }"]
        }
        _ => &[],
    };
    lines.extend(own.iter().map(|line| format!("  {line}")));
    // The most exact host comes first, and then the longest path.
    routes.sort_by_key(|route| {
        Reverse((
            route.host.as_ref().map(|host| (!host.starts_with('*'), host.len())),
            route.path.as_ref().map(String::len),
        ))
    });
    lines.extend(routes.iter().map(|route| format!("  use_backend {}{}", backend(route), condition(route))));
    lines
}

/// What only a new process of HAProxy can change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    /// Those of the table whose ports are free.
    pub routes: Vec<Route>,
    max_requests: Vec<Option<u32>>,
}

impl Shape {
    pub fn of(table: &Table, taken_ports: &BTreeSet<u16>) -> Shape {
        let routes =
            table.routes.iter().filter(|route| !taken_ports.contains(&route.port)).cloned().collect();
        Shape { routes, max_requests: table.pools.values().map(|pool| pool.max_requests).collect() }
    }

    /// The backends with their copies.
    fn backends<'a>(&self, table: &'a Table) -> BTreeMap<String, &'a Pool> {
        self.routes
            .iter()
            .filter_map(|route| Some((backend(route), table.pools.get(&route.service)?)))
            .collect()
    }

    /// The whole configuration. HAProxy gives up root, and is left with the empty folder `root`.
    pub fn write(
        &self,
        table: &Table,
        socket: &Path,
        root: &Path,
        has_ipv6: bool,
        transfer_limit: Duration,
    ) -> String {
        let [socket, root] = [socket, root].map(|path| escaped(path.as_os_str().as_encoded_bytes()));
        let mut lines = vec![
            "# migd writes this file. `mosctl route` changes it.".into(),
            format!("global\n  stats socket unix@{socket} mode 600 level admin expose-fd listeners"),
            format!("  chroot {root}\n  uid 65534\n  gid 65534\n  fd-hard-limit 200000"),
            // HAProxy counts ms in 31 bits.
            DEFAULTS.replace("LIMIT", &format!("{}s", transfer_limit.as_secs().clamp(1, 24 * 86_400))),
        ];
        let routes = Vec::from_iter(&self.routes);
        lines.extend(
            routes
                .chunk_by(|one, other| one.port == other.port)
                .flat_map(|routes| frontend(routes, has_ipv6)),
        );
        for (name, pool) in self.backends(table) {
            lines.push(format!("backend {name}"));
            // A copy must not count as busy for a client that has given up.
            lines.extend(name.starts_with("http:").then(|| "  mode http\n  option abortonclose".into()));
            lines.extend(name.starts_with("smtp:").then(|| "  timeout tunnel 15m".into()));
            lines.push(format!("  server {WAITING_ROOM} 127.0.0.1:1 backup"));
            let line = |(at, weight): (&SocketAddr, &u32)| {
                format!("  server {} {}", server_name(*at), server(*at, *weight, pool))
            };
            lines.extend(pool.weights.iter().map(line));
        }
        lines.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn the_most_exact_route_comes_first() {
        let route = |service: &str, host: Option<&str>, path: Option<&str>| Route {
            port: 80,
            service: service.into(),
            host: host.map(String::from),
            path: path.map(String::from),
            ..Route::default()
        };
        let all = [
            route("d", None, None),
            route("c", None, Some("/a")),
            route("b", Some("*.example.org"), None),
            route("a", Some("w.org"), None),
        ];
        let lines = frontend(&Vec::from_iter(&all), false);
        let order = lines.iter().filter_map(|line| line.strip_prefix("  use_backend http:")?.get(..1));
        assert_eq!(order.collect::<String>(), "abcd");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(90), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_text_is_one_plain_word(text: Vec<u8>) {
            let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "/.".contains(letter);
            prop_assert!(escaped(&text).replace("\\x", "").chars().all(is_plain));
        }
    }
}
