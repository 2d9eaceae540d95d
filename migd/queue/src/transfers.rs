//! Tells a transfer under way from other connections of a server. A move or a restart waits for a download, an upload or a slow
//! answer, as these come to an end. It does not wait for a connection that is idle, or on which both sides keep talking.

use linux::sock_diag::{self, Figures, InetSocket};
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// `ESTABLISHED`, `FIN_WAIT1`, `CLOSE_WAIT` and `LAST_ACK`: the states in which a server may still send.
const SENDING: u32 = 1 << 1 | 1 << 4 | 1 << 8 | 1 << 9;
/// A side that has been silent for so long takes no part in a conversation, ms. New requests must have been held off for longer.
const SILENT_MS: u32 = 2500;
/// A download that has stood still for so long, with nothing left to send, is over, ms.
const STALLED_MS: u32 = 10_000;

/// `unsent`: the bytes that the client has not acknowledged.
fn is_transfer(figures: &Figures, unsent: u32) -> bool {
    let Figures { sent, received, sent_ms_ago, received_ms_ago, .. } = *figures;
    let is_download = received_ms_ago >= SILENT_MS
        && (unsent > 0 || sent > 0 && sent_ms_ago < STALLED_MS && sent_ms_ago + 1000 < received_ms_ago);
    // The kernel counts in ticks, so a quick answer has the time of its request.
    let awaits_answer =
        received > 0 && sent_ms_ago >= SILENT_MS && (sent == 0 || received_ms_ago < sent_ms_ago);
    // With HTTP/2 or SSH, the receiver confirms each part.
    let is_lopsided = sent.max(received) > (1 << 20).max(100 * sent.min(received))
        && sent_ms_ago.min(received_ms_ago) < STALLED_MS;
    is_download || awaits_answer || is_lopsided
}

/// The cookies of the transfers in the caller's network namespace whose local addresses are chosen.
pub fn under_way(is_chosen: impl Fn(SocketAddr) -> bool) -> BTreeSet<u64> {
    let counts = |(socket, figures): &(InetSocket, Figures)| {
        is_chosen(socket.local()) && is_transfer(figures, socket.outgoing)
    };
    sock_diag::tcp_figures(SENDING)
        .into_iter()
        .flatten()
        .filter(counts)
        .map(|(socket, _)| socket.cookie())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_told_from_idle_and_talking_connections() {
        for (what, [sent, received], [sent_ms_ago, received_ms_ago], unsent, wanted) in [
            ("a download", [900_000, 80], [200, 5000], 0, true),
            ("a download to a client that has paused", [900_000, 80], [60_000, 61_000], 4000, true),
            ("a download with HTTP/2", [50 << 20, 9000], [5, 20], 0, true),
            ("an upload", [0, 500_000], [5000, 100], 0, true),
            ("a slow answer", [0, 80], [300_000, 300_000], 0, true),
            ("a slow query on an old connection", [5000, 4000], [90_000, 4000], 0, true),
            ("a client that has never spoken", [0, 0], [4000, 4000], 0, false),
            ("an idle client", [5000, 400], [4000, 4004], 0, false),
            ("an idle client that got its answer at once", [5000, 400], [4000, 4000], 0, false),
            ("an idle client after a download", [50 << 20, 80], [20_000, 90_000], 0, false),
            ("a busy client of a database", [9 << 20, 1 << 20], [3, 1], 20, false),
        ] {
            let figures = Figures { sent, received, sent_ms_ago, received_ms_ago, ..Figures::default() };
            assert_eq!(is_transfer(&figures, unsent), wanted, "{what}");
        }
    }
}
