//! A mirror's way onto a [direct path](crate::mirror::direct), and off it.

use super::super::Home;
use super::super::forged;
use super::super::network::{Network, Start};
use super::{Attempt, Mirror, PeersEnd, tune};
use crate::mirror::direct::{Note, Origins, Tunnel};
use crate::mirror::options::set_number;
use crate::mirror::packets::{Ends, Id, Part, ToHome};
use crate::mirror::repair;
use checkpoint::inspect::sockets::internet::state;
use linux::sock_diag::{Counts, InetSocket};
use linux::{socket, socket_message};
use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{MsgFlags, send};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// The time between two probes of a lane that is in use, and the silence after which the host parts.
const PROBE_EVERY: Duration = Duration::from_millis(250);
const SILENCE: Duration = Duration::from_secs(2);

/// The longest time of the first two stages. The guests cannot send in the second.
const PROBING: Duration = Duration::from_secs(1);
const SEALING: Duration = Duration::from_millis(300);

/// The least time between two looks at a path that waits for something. It grows with the wait.
const LOOK_EVERY: Duration = Duration::from_micros(200);

/// A socket filter that cuts the data off each segment, and drops one with a FIN. The acknowledgement still counts.
const ONLY_ACKNOWLEDGEMENTS: [[u8; 8]; 4] = [
    // Load the flags; if FIN is set, go to the last instruction; keep the header.
    [0x30, 0, 0, 0, 13, 0, 0, 0],
    [0x45, 0, 1, 0, 1, 0, 0, 0],
    [0x06, 0, 0, 0, 1, 0, 0, 0],
    socket::DROP_ALL,
];

/// All that a path needs beside its mirror.
pub struct Surroundings<'a> {
    pub id: Id,
    pub network: &'a Network,
    pub tunnel: &'a mut Tunnel,
    pub home: &'a dyn Home,
    pub outbox: &'a mut Vec<ToHome>,
}

impl Surroundings<'_> {
    fn tell(&mut self, note: Note) {
        self.outbox.push(ToHome::Note(self.id, note));
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Probing,
    /// With the bytes that the pump had sent when it told the peer of the stop.
    Sealing(Option<u64>),
    Direct,
    Parting {
        has_told: bool,
    },
}

pub struct Path {
    ends: Ends,
    origins: Origins,
    stage: Stage,
    since: Instant,
    probed: Instant,
    /// The bytes of the guest's before the direct ones.
    start: u64,
    /// The peer's [`Note::Sealed`] and [`Note::Parted`].
    peers_stop: Option<u32>,
    peer_has_got: Option<u64>,
    /// No further note will come.
    is_alone: bool,
}

impl Path {
    fn enter(&mut self, stage: Stage) {
        (self.stage, self.since) = (stage, Instant::now());
    }

    /// The guest's socket, also if it has been closed and still sends.
    fn find(&self, network: &Network) -> Option<(InetSocket, Counts)> {
        network.finder.tcp(self.ends.local, self.ends.peer).filter(|(found, _)| found.state != state::LISTEN)
    }
}

/// The next step of a path.
enum Step {
    Stay,
    /// The pairing is over.
    End {
        has_failed: bool,
    },
}

impl Mirror {
    pub fn is_paired(&self) -> bool {
        self.path.is_some()
    }

    /// Whether the guest's bytes do not reach the pump.
    pub fn is_bypassing(&self) -> bool {
        self.path.is_some() && self.far_end.is_none()
    }

    /// Whether both directions are open, and have carried nothing but plain bytes.
    fn is_plain(&self) -> bool {
        self.attempt == Attempt::Made
            && (self.end, self.reset) == (PeersEnd::None, PeersEnd::None)
            && !(self.outbound.has_ended || self.outbound.is_reset || self.has_other_names)
            && !self.events.intersects(EpollFlags::EPOLLPRI | EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLERR)
    }

    /// Offers the peer a lane. `None`: the mirror cannot have one.
    pub fn pair(&mut self, origins: Origins, around: &mut Surroundings<'_>) -> Option<()> {
        let ends = self.ends.filter(|ends| ends.may_go_directly() && self.is_plain())?;
        let entrance = around.tunnel.add(around.id, ends)?;
        around.tell(Note::Offer(entrance, self.positions.numbering(origins)));
        self.positions.were_paired = true;
        let (stage, since) = (Stage::Probing, Instant::now());
        let (start, peers_stop, peer_has_got, is_alone) = Default::default();
        self.path = Some(Box::new(Path {
            ends,
            origins,
            stage,
            since,
            probed: since,
            start,
            peers_stop,
            peer_has_got,
            is_alone,
        }));
        Some(())
    }

    /// Takes a note of the peer's. `None`: the last one has come.
    pub fn hear(&mut self, note: Option<Note>, around: &mut Surroundings<'_>) {
        let Some(path) = &mut self.path else { return };
        match note {
            Some(Note::Offer(entrance, theirs)) => {
                // The probes then fail.
                if let Err(error) =
                    around.tunnel.join(around.id, entrance, [self.positions.numbering(path.origins), theirs])
                {
                    tracing::warn!(%error, "a connection has no direct path");
                }
                return;
            }
            Some(Note::Sealed(stop)) => return path.peers_stop = Some(stop),
            Some(Note::Unread(bytes)) => {
                self.outbound.sent += bytes.len() as u64;
                around.outbox.push(ToHome::Data(around.id, Part { bytes, ..Part::default() }));
            }
            Some(Note::Parted(count)) => path.peer_has_got = Some(count),
            None => path.is_alone = true,
        }
        self.part(around);
    }

    /// Leaves the path, in whatever stage. All that the guest sends from here on passes through home.
    pub fn part(&mut self, around: &mut Surroundings<'_>) {
        let Some(path) = &mut self.path else { return };
        match path.stage {
            Stage::Probing | Stage::Sealing(_) => self.unpair(false, around),
            Stage::Direct => {
                around.tunnel.close(around.id);
                path.enter(Stage::Parting { has_told: false });
            }
            Stage::Parting { .. } => {}
        }
    }

    fn unpair(&mut self, has_failed: bool, around: &mut Surroundings<'_>) {
        self.path = None;
        self.far_end().inspect(|&far_end| set_number(far_end, libc::SOL_SOCKET, libc::SO_DETACH_FILTER, 0));
        around.tunnel.remove(around.id);
        around.outbox.push(ToHome::Unpair { id: around.id, has_failed });
    }

    /// Takes the path as far as it can go now. Returns the time at which that is to be done again, if there still is a path.
    pub fn advance(&mut self, around: &mut Surroundings<'_>) -> Option<Instant> {
        let mut path = self.path.take()?;
        let step = loop {
            let before = path.stage;
            let step = match before {
                Stage::Probing => self.probe(&mut path, around),
                Stage::Sealing(told) => self.seal(&mut path, told, around),
                Stage::Direct => self.watch(&mut path, around),
                Stage::Parting { has_told: false } if !path.is_alone => self.return_unread(&mut path, around),
                Stage::Parting { .. } => self.rejoin(&mut path, around),
            };
            if path.stage == before || matches!(step, Step::End { .. }) {
                break step;
            }
        };
        if let Step::End { has_failed } = step {
            self.unpair(has_failed, around);
            return None;
        }
        let pause = if path.stage == Stage::Direct { PROBE_EVERY } else { path.since.elapsed() / 4 };
        self.path = Some(path);
        Some(Instant::now() + pause.clamp(LOOK_EVERY, PROBE_EVERY))
    }

    fn probe(&mut self, path: &mut Path, around: &mut Surroundings<'_>) -> Step {
        if !self.is_plain() || path.since.elapsed() > PROBING {
            return Step::End { has_failed: true };
        }
        // A message on the path would overtake a write that is on its way home.
        if around.home.suspend_write_behind(true) && around.tunnel.is_proven(around.id) {
            let seal = |far_end| socket::attach_filter(far_end, ONLY_ACKNOWLEDGEMENTS.as_flattened());
            if self.far_end().is_none_or(|far_end| seal(far_end).is_err()) {
                return Step::End { has_failed: true };
            }
            path.enter(Stage::Sealing(None));
        }
        around.tunnel.probe(around.id);
        Step::Stay
    }

    fn seal(&mut self, path: &mut Path, told: Option<u64>, around: &mut Surroundings<'_>) -> Step {
        let sent = self.outbound.sent;
        let is_on_course =
            self.is_plain() && path.since.elapsed() < SEALING && told.is_none_or(|told| told == sent);
        let Some(far_end) = self.far_end().filter(|_| is_on_course) else {
            return Step::End { has_failed: true };
        };
        if told.is_none() {
            if is_drained(far_end) {
                around.tell(Note::Sealed(path.origins.sent.wrapping_add(sent as u32)));
                path.stage = Stage::Sealing(Some(sent));
            }
            return Step::Stay;
        }
        let has_all = path.peers_stop == Some(path.origins.received.wrapping_add(self.written as u32))
            && self.positions.ahead == 0
            && path
                .find(around.network)
                .is_some_and(|(_, counts)| self.arrived(counts.received) == self.written);
        if !has_all {
            return Step::Stay;
        }
        // A segment may have passed the filter just before that was attached. A socket in repair mode ends without a word.
        let retire = |far_end: &mut OwnedFd| {
            is_drained(far_end.as_fd()) && repair::set(far_end.as_fd(), repair::ON).is_ok()
        };
        if !around.tunnel.open(around.id, || self.far_end.take_if(retire).is_some()) {
            return Step::End { has_failed: true };
        }
        path.start = sent + self.positions.sent_past_home;
        path.enter(Stage::Direct);
        Step::Stay
    }

    fn watch(&mut self, path: &mut Path, around: &mut Surroundings<'_>) -> Step {
        if path.probed.elapsed() >= PROBE_EVERY / 2 {
            path.probed = Instant::now();
            around.tunnel.probe(around.id);
            // A connection that has timed out sends nothing that would tell.
            if around.tunnel.heard(around.id).is_none_or(|heard| heard.elapsed() > SILENCE)
                || path.find(around.network).is_none()
            {
                around.tunnel.close(around.id);
                path.enter(Stage::Parting { has_told: false });
            }
        }
        Step::Stay
    }

    /// Tells the peer what has come directly. A guest that reads meanwhile makes this try again.
    fn return_unread(&mut self, path: &mut Path, around: &mut Surroundings<'_>) -> Step {
        let count = |(found, counts): (InetSocket, Counts)| {
            (counts.received, if found.ino == 0 { 0 } else { found.incoming as usize })
        };
        let look = || path.find(around.network).map(count);
        let before = look();
        let (got, queued) =
            before.map_or((0, 0), |(received, queued)| (self.arrived(received) - self.written, queued));
        let mut unread = Vec::new();
        if got > 0 && queued > 0 {
            let Some(all) =
                around.home.copy_of_socket(self.inode).and_then(|copy| peek_all(copy.as_fd(), queued))
            else {
                return Step::Stay;
            };
            unread = all[queued.saturating_sub(got as usize)..].into();
        }
        if look() != before {
            return Step::Stay;
        }
        self.positions.received_past_home += got - unread.len() as u64;
        self.positions.ahead = unread.len() as u64;
        unread.chunks(Note::MOST).for_each(|some| around.tell(Note::Unread(some.into())));
        around.tell(Note::Parted(got));
        path.stage = Stage::Parting { has_told: true };
        Step::Stay
    }

    /// Gives the mirror a new far end, as soon as the peer has told where that begins.
    fn rejoin(&mut self, path: &mut Path, around: &mut Surroundings<'_>) -> Step {
        let peer_has_got = path.peer_has_got.or(path.is_alone.then_some(0));
        if peer_has_got.is_none() && path.since.elapsed() < PROBE_EVERY {
            return Step::Stay;
        }
        let Some((_, counts)) = path.find(around.network) else {
            if peer_has_got.is_some() {
                (self.outbound.has_ended, self.outbound.is_reset) = (true, true);
            }
            return peer_has_got.map_or(Step::Stay, |_| Step::End { has_failed: false });
        };
        let sent =
            self.positions.acknowledged(counts.acknowledged).max(path.start + peer_has_got.unwrap_or(0));
        let numbers = [counts.received as u32, self.positions.sequence(sent)];
        let acknowledge = |window| {
            let segment = forged::acknowledgement(path.ends, numbers, window).ok_or(Errno::EINVAL)?;
            around.network.inject(&segment, path.ends.local.ip())
        };
        if peer_has_got.is_none() {
            // The peer's host is cut off. A connection with a closed window does not time out.
            let _ = acknowledge(0);
            return Step::Stay;
        }
        let scale = self.positions.scale();
        let start = Start { sends: numbers[0], takes: numbers[1], scale, window: 0 };
        // The shepherd may lack descriptors or memory for a while.
        let Ok(far_end) = around.network.far_end(path.ends, start) else { return Step::Stay };
        around.tunnel.remove(around.id);
        let _ = acknowledge(u16::MAX >> scale);
        let _ = repair::set(far_end.as_fd(), repair::OFF_ALOUD);
        tune(far_end.as_fd(), true);
        self.positions.sent_past_home = sent.saturating_sub(self.outbound.sent);
        self.positions.ahead = self.arrived(counts.received).saturating_sub(self.written);
        self.far_end = Some(far_end);
        Step::End { has_failed: false }
    }

    /// Lets the far end go on behind so many bytes, which the mirror has. It may have got some directly, behind a gap that is filled now.
    /// The far end would ignore all segments that acknowledge what it has not sent.
    pub(super) fn catch_up_with(&mut self, received: u64) {
        let Some(far_end) = self.far_end.as_ref().filter(|_| self.positions.were_paired).map(OwnedFd::as_fd)
        else {
            return;
        };
        if received + socket::unsent(far_end).unwrap_or(0) as u64 <= self.given() {
            return;
        }
        // In repair mode, all that is written counts as sent. The mirror acknowledges these zeros before they could be sent again.
        let filler = vec![0; received.saturating_sub(self.given()) as usize];
        let fill = || {
            repair::set(far_end, repair::ON)?;
            repair::next_of(far_end, repair::SEND_QUEUE)?;
            let room = socket::queued(far_end, true)? + 2 * filler.len() + (1 << 20);
            set_number(far_end, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, room as i32);
            set_number(far_end, libc::IPPROTO_TCP, libc::TCP_NODELAY, 1);
            send(far_end.as_raw_fd(), &filler, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL)
        };
        self.positions.ahead += fill().unwrap_or(0) as u64;
        let _ = repair::set(far_end, repair::OFF_ALOUD);
        tune(far_end, true);
    }
}

fn is_drained(far_end: BorrowedFd<'_>) -> bool {
    socket::queued(far_end, false) == Ok(0)
}

/// All bytes in the queue of a socket, if these are so many.
fn peek_all(socket: BorrowedFd<'_>, count: usize) -> Option<Vec<u8>> {
    Some(socket_message::peek(socket, count, 0).ok()?.data).filter(|all| all.len() == count)
}
