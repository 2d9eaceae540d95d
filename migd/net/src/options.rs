//! The options of sockets that go along in a move.

/// Options of sockets that go along, by their levels (`checkpoint/src/dump/sockets/options.rs`). From asm-generic/socket.h:
/// 2 REUSEADDR, 5 DONTROUTE, 6 BROADCAST, 7 SNDBUF, 8 RCVBUF, 9 KEEPALIVE, 10 OOBINLINE, 12 PRIORITY, 13 LINGER, 15
/// REUSEPORT, 16 PASSCRED, 18 RCVLOWAT, 20 and 66 RCVTIMEO, 21 and 67 SNDTIMEO. From linux/tcp.h: 1 NODELAY, 2 MAXSEG, 3 CORK, 4 to 6
/// KEEPIDLE, KEEPINTVL, KEEPCNT, 7 SYNCNT, 8 LINGER2, 9 DEFER_ACCEPT, 12 QUICKACK, 13 CONGESTION, 18 USER_TIMEOUT, 25
/// NOTSENT_LOWAT, 36 INQ. From linux/in.h: 1 TOS, 2 TTL, 8 PKTINFO, 10 MTU_DISCOVER, 11 RECVERR, 24 BIND_ADDRESS_NO_PORT. From
/// linux/in6.h: 16 UNICAST_HOPS, 23 MTU_DISCOVER, 25 RECVERR, 26 V6ONLY, 49 RECVPKTINFO, 67 TCLASS.
const CARRIED_OPTIONS: &[(u32, &[u32])] = &[
    (libc::SOL_SOCKET as u32, &[2, 5, 6, 7, 8, 9, 10, 12, 13, 15, 16, 18, 20, 21, 66, 67]),
    (libc::IPPROTO_TCP as u32, &[1, 2, 3, 4, 5, 6, 7, 8, 9, 12, 13, 18, 25, 36]),
    (libc::IPPROTO_IP as u32, &[1, 2, 8, 10, 11, 24]),
    (libc::IPPROTO_IPV6 as u32, &[16, 23, 25, 26, 49, 67]),
];

/// Whether an option goes along in a move.
pub fn is_carried_option(level: i32, name: i32) -> bool {
    CARRIED_OPTIONS.iter().any(|&(of, names)| of == level as u32 && names.contains(&(name as u32)))
}
