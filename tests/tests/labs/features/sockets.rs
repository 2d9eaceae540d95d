//! Rows of the feature table about sockets.

use super::{
    CLIENTS, DESCRIBE, Feature, HOME_SOCKETS, INET, INTERNET, Instead, LOCAL_CHILDREN, LOOPBACK, OTHERS,
    Refused, SOCKETS, Yes,
};

pub const FEATURES: &[Feature] = &[
    (
        "pairs of Unix sockets (socketpair)",
        Yes(SOCKETS, "pairs"),
        Yes(LOCAL_CHILDREN, "pairs_of_sockets_go_along"),
        "SO_PEERCRED tells another PID after a move",
    ),
    (
        "other Unix sockets between processes of the image, with what is in their queues",
        Yes(SOCKETS, "pairs_of_a_tree"),
        Yes("tests/tests/labs/workloads/staying.rs", "pools_managers_and_databases_begin_away_and_go_along"),
        "migckpt: SO_PEERCRED stays; not a connection that waits to be accepted and has data in it",
    ),
    (
        "Unix sockets: named, abstract, hidden, listening with a backlog, datagrams of senders that are gone",
        Yes(SOCKETS, "names_and_connections"),
        Yes("tests/tests/labs/sockets/unix_sockets.rs", "sockets_with_names_are_made_and_go_along"),
        "with migrate, clients at home reach it away",
    ),
    (
        "descriptors and credentials in flight",
        Yes(SOCKETS, "descriptors_in_flight"),
        Yes("tests/tests/labs/sockets/in_flight.rs", "descriptors_in_flight_come_home"),
        "migrate: only on the way home",
    ),
    (
        "Unix sockets as standard streams (systemd, children of Node.js)",
        Instead("treated like pipes to others"),
        Yes(HOME_SOCKETS, "a_service_whose_standard_streams_are_sockets_moves"),
        "migrate: they stay open at home; not with `-A`",
    ),
    (
        "other Unix streams to other processes",
        Refused("checkpoint/src/inspect/sockets/mod.rs", "connected to {}"),
        Yes(HOME_SOCKETS, "a_worker_leaves_its_parent_and_gets_each_message_once"),
        "migrate: they stay open at home, and [new ones](internals/sockets.md#clients) are made there; not with `-A`",
    ),
    (
        "other Unix sockets to other processes",
        Refused("checkpoint/src/inspect/sockets/mod.rs", "connected to {}"),
        Refused(DESCRIBE, "Unix {kind} socket"),
        "",
    ),
    (
        "Unix datagram sockets connected to a server of others by its name (syslog)",
        Yes(OTHERS, "a_client_of_a_server_with_a_name"),
        Yes(HOME_SOCKETS, "a_client_of_the_system_log_moves_and_sends_each_message_once"),
        "migrate: stays open at home, and not with `-A`. migckpt: connected again; without the server the next message fails, as when it had ended",
    ),
    (
        "UDP over loopback: bound, connected, datagrams with their senders, TTL, TOS and destinations",
        Yes(INET, "udp"),
        Yes(LOOPBACK, "servers_and_clients_of_a_job_go_along"),
        "a sender may be anybody, and gone; not what was sent to many (multicast, broadcast)",
    ),
    (
        "UDP connected to other processes and machines",
        Yes(OTHERS, "a_client_of_udp"),
        Yes(CLIENTS, "a_client_sees_the_same_away_as_at_home"),
        "migrate: it stays open at home; not with `-A`",
    ),
    (
        "TCP sockets that listen, or are only bound",
        Yes(INET, "listeners"),
        Yes(LOOPBACK, "servers_and_clients_of_a_job_go_along"),
        "an address that is taken at the restore, or that the machine has no more, is named",
    ),
    (
        "TCP connections within the tree: data in both directions, ends shut and closed",
        Yes(INET, "connections"),
        Yes(LOOPBACK, "servers_and_clients_of_a_job_go_along"),
        "what is on its way behind a full queue needs CAP_NET_ADMIN",
    ),
    (
        "TCP: connections that wait to be accepted, in their order; options",
        Yes(INET, "waiting_and_options"),
        Yes(
            "tests/tests/labs/sockets/backlogs.rs",
            "a_busy_server_comes_home_with_the_clients_that_it_has_not_accepted",
        ),
        "one that has data in it already, or is closed, goes along only on the way home",
    ),
    (
        "TCP connections to other processes of the job, and listeners that they have too",
        Instead("saved with the whole tree"),
        Yes(HOME_SOCKETS, "a_worker_with_tcp_to_its_parent_leaves_and_sends_all_of_each_message"),
        "migrate: they stay open at home; not with `-A`",
    ),
    (
        "TCP connections to other processes and machines",
        Refused(INTERNET, "connected to another machine"),
        Yes(CLIENTS, "no_move_loses_a_byte_or_repeats_a_connection"),
        "migrate: they stay open at home, and [new ones](internals/sockets.md#clients) are made there; not with `-A`. migckpt: with `--tcp-keep` they stay open until the image is restored (`connections_of_tcp_are_kept`), with `--tcp-close` they end, and the program is told of a reset (`connections_of_tcp_end`); refused always: TLS of the kernel, signed segments, memberships of multicast groups, UDP_CORK, UDP_ENCAP, errors to be told",
    ),
    (
        "TCP and UDP of a job with [an address of its own](addresses.md)",
        Instead("refused with its network namespace"),
        Yes(
            "tests/tests/labs/sockets/own_address.rs",
            "connections_in_each_state_outlast_moves_and_the_end_of_their_home",
        ),
        "they go along with the address, also to another home",
    ),
    ("other sockets", Refused(DESCRIBE, "socket"), Refused(DESCRIBE, "socket"), ""),
];
