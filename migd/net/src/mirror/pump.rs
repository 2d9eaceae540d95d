//! The thread of either node that reads sockets and sends what it finds, and the lock that it shares with the link's thread.

use super::gathering::{Answers, Gathering};
use super::packets::Packet;
use checkpoint::image::codec;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use parking_lot::Mutex;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Weak};
use std::time::Instant;

/// A frame is full with so many bytes of programs, or with so many packets.
const FRAME: (usize, usize) = (256 << 10, 1024);

/// The most bytes that one turn reads. The link's thread waits meanwhile.
pub const TURN: usize = 512 << 10;

/// The most events of one turn.
const EVENTS: usize = 256;

/// The keys of the pump's own two descriptors.
const WAKEUP: u64 = u64::MAX;
const TIMER: u64 = u64::MAX - 1;

/// The events of a connection that a pump follows.
pub const EDGES: EpollFlags = EpollFlags::EPOLLIN
    .union(EpollFlags::EPOLLOUT)
    .union(EpollFlags::EPOLLPRI)
    .union(EpollFlags::EPOLLRDHUP)
    .union(EpollFlags::EPOLLET);

/// The way to the pump of the other node.
pub trait Carrier: Send + Sync {
    /// Sends all that the other node must know before it hears of the bytes that were just read, such as changes of files.
    fn send_earlier_effects(&self);
    /// Sends a frame. A lost link reports itself.
    fn send(&self, frame: Vec<u8>);
}

/// Packets, and the way that they take.
pub type Outbox<P> = (Vec<P>, Arc<dyn Carrier>);

/// The sockets of one node.
pub trait Side: Send + 'static {
    type Packet: Packet;

    /// Notes an event of a descriptor that was given to [`Poller::watch`].
    fn note(&mut self, key: u64, events: EpollFlags);
    /// Does what is due, reading up to [`TURN`] bytes.
    fn work(&mut self);
    /// When more is due without an event.
    fn next_turn(&self) -> Option<Due>;
    /// Takes the packets that wait to be sent.
    fn outbox(&mut self) -> Option<Outbox<Self::Packet>>;
    /// Their number.
    fn packets(&self) -> usize;
    fn answers(&mut self) -> &mut Answers;
}

/// The time of a turn.
#[derive(Clone, Copy)]
pub enum Due {
    Now,
    At(Instant),
}

/// The descriptors for which a pump's thread waits.
struct Waits {
    epoll: Epoll,
    wakeup: EventFd,
    timer: TimerFd,
}

/// Watches the descriptors of a [`Side`]. The first one starts the thread, so a job without sockets has none.
pub struct Poller {
    waits: Mutex<Option<Arc<Waits>>>,
    pump: Weak<dyn Turns>,
}

trait Turns: Send + Sync {
    fn take_turn(&self);
}

impl Poller {
    fn started(&self) -> io::Result<Arc<Waits>> {
        let mut started = self.waits.lock();
        if let Some(waits) = &*started {
            return Ok(Arc::clone(waits));
        }
        let waits = Arc::new(Waits {
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            wakeup: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
            timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?,
        });
        let edge = EpollFlags::EPOLLIN | EpollFlags::EPOLLET;
        waits.epoll.add(&waits.wakeup, EpollEvent::new(edge, WAKEUP))?;
        waits.epoll.add(&waits.timer, EpollEvent::new(edge, TIMER))?;
        let (theirs, pump) = (Arc::clone(&waits), self.pump.clone());
        linux::threads::spawn("sockets", move || {
            loop {
                // The events are taken under the lock, so that no other thread overlooks one that this thread has.
                let _ =
                    poll(&mut [PollFd::new(theirs.epoll.0.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE);
                let Some(pump) = pump.upgrade() else { return };
                pump.take_turn();
            }
        })?;
        Ok(Arc::clone(started.insert(waits)))
    }

    /// Has the events of a socket noted, beginning with those that it has now. A socket that is watched already gets these `events`.
    pub fn watch(&self, socket: BorrowedFd<'_>, key: u64, events: EpollFlags) -> io::Result<()> {
        let (waits, mut event) = (self.started()?, EpollEvent::new(events, key));
        match waits.epoll.add(socket, event) {
            Err(Errno::EEXIST) => Ok(waits.epoll.modify(socket, &mut event)?),
            added => Ok(added?),
        }
    }

    /// Must precede the close of a socket that has further descriptors.
    pub fn forget(&self, socket: BorrowedFd<'_>) {
        self.waits.lock().as_ref().inspect(|waits| _ = waits.epoll.delete(socket));
    }

    /// Has the thread take a turn. Without one, the next event or change sends what waits.
    fn wake(&self) {
        let _ = self.started().map(|waits| waits.wakeup.write(1));
    }
}

/// A side with its thread, which ends when this is dropped.
pub struct Pump<S> {
    poller: Arc<Poller>,
    /// The side, and the time for which the timer is set.
    side: Mutex<(S, Option<Instant>)>,
    /// Keeps the frames of several threads in their order.
    sending: Mutex<()>,
}

impl<S: Side> Pump<S> {
    pub fn new(side: impl FnOnce(Arc<Poller>) -> S) -> Arc<Pump<S>> {
        Arc::new_cyclic(|pump: &Weak<Pump<S>>| {
            let poller = Arc::new(Poller { waits: Mutex::new(None), pump: pump.clone() });
            Pump { side: Mutex::new((side(Arc::clone(&poller)), None)), poller, sending: Mutex::new(()) }
        })
    }

    /// Looks at the side.
    pub fn look<T>(&self, look: impl FnOnce(&S) -> T) -> T {
        look(&self.side.lock().0)
    }

    /// Changes the side. The pump's thread does what follows from that, so the caller never waits for the link.
    pub fn change<T>(&self, change: impl FnOnce(&mut S) -> T) -> T {
        let (side, timer) = &mut *self.side.lock();
        let result = change(side);
        self.schedule(if side.packets() > 0 { Some(Due::Now) } else { side.next_turn() }, timer);
        result
    }

    /// Changes the side after it has noted all events, and sends its packets in this thread.
    pub fn change_and_send<T>(&self, change: impl FnOnce(&mut S) -> T) -> T {
        let result = self.after_events(change);
        self.send(false);
        result
    }

    fn after_events<T>(&self, change: impl FnOnce(&mut S) -> T) -> T {
        let (side, timer) = &mut *self.side.lock();
        let waits = self.poller.waits.lock().clone();
        let mut events = [EpollEvent::empty(); EVENTS];
        while let Some(Ok(count)) =
            waits.as_ref().map(|waits| waits.epoll.wait(&mut events, PollTimeout::ZERO))
        {
            for event in &events[..count] {
                match event.data() {
                    TIMER => *timer = None,
                    WAKEUP => {}
                    key => side.note(key, event.events()),
                }
            }
            if count < EVENTS {
                break;
            }
        }
        let result = change(side);
        self.schedule(side.next_turn(), timer);
        result
    }

    fn schedule(&self, due: Option<Due>, timer: &mut Option<Instant>) {
        match due {
            Some(Due::Now) => self.poller.wake(),
            Some(Due::At(due)) if timer.is_none_or(|set| due < set) => {
                // A time of zero would stop the timer.
                let time = due.saturating_duration_since(Instant::now()) + std::time::Duration::from_nanos(1);
                let time = Expiration::OneShot(TimeSpec::from_duration(time));
                *timer = self
                    .poller
                    .started()
                    .ok()
                    .and_then(|it| it.timer.set(time, TimerSetTimeFlags::empty()).ok())
                    .map(|()| due);
            }
            _ => {}
        }
    }

    /// Sends the packets that wait. `with_effects`: the caller has not sent what must precede them.
    pub fn send(&self, with_effects: bool) {
        let _turn = self.sending.lock();
        let Some((packets, carrier)) = self.side.lock().0.outbox() else { return };
        if with_effects {
            carrier.send_earlier_effects();
        }
        send_all(&*carrier, &packets);
    }
}

/// Sends packets in as few frames as they fit in.
pub fn send_all(carrier: &dyn Carrier, mut packets: &[impl Packet]) {
    while !packets.is_empty() {
        let mut bytes = 0;
        let fits = packets.iter().take(FRAME.1).take_while(|packet| {
            bytes += packet.bytes();
            bytes - packet.bytes() < FRAME.0
        });
        let (frame, rest) = packets.split_at(fits.count());
        carrier.send(codec::encode(&frame).expect("a frame is far below the limit of a message"));
        packets = rest;
    }
}

impl<S: Side> Turns for Pump<S> {
    fn take_turn(&self) {
        let mut gathering = Gathering::default();
        while self.after_events(|side| {
            side.work();
            let packets = side.packets();
            gathering.goes_on(packets, side.answers())
        }) {
            std::thread::sleep(Gathering::PAUSE);
        }
        self.send(true);
    }
}

impl<S> Drop for Pump<S> {
    fn drop(&mut self) {
        self.poller.waits.lock().as_ref().inspect(|waits| _ = waits.wakeup.write(1));
    }
}
