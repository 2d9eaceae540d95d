//! Links on which a frame takes time, as in a real network.
//!
//! Many kernels of containers and small virtual machines lack netem. So both ends of such a link are TAP devices, and one
//! thread of the supervisor carries the frames of all links.

use anyhow::{Context, Result};
use linux::{sched, tap};
use nix::poll::{PollFd, PollFlags, ppoll};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Longest round trip. The daemons take a node for dead that is silent for a few seconds.
const LONGEST: Duration = Duration::from_millis(500);
/// Room for the largest frame with its headers, bytes.
const FRAME: usize = 66 << 10;
/// Most frames that are on their way. Further ones are lost, as at a full switch.
const MOST_FRAMES: usize = 4096;
/// Longest time until the thread hears of a new link.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Parses the time of a round trip.
pub fn round_trip(text: &str) -> Result<Duration, String> {
    let time = api::quantity::duration(text)?;
    (time <= LONGEST)
        .then_some(time)
        .ok_or_else(|| format!("{text} is more than {LONGEST:?}; a local network has 0.2ms"))
}

/// One direction of a link.
struct Lane {
    from: Arc<File>,
    to: Arc<File>,
    is_slow: bool,
}

/// The slow links of a lab.
pub struct DelayLine(Sender<Lane>);

impl DelayLine {
    /// Starts the thread, which lasts as long as the process.
    pub fn start(round_trip: Duration) -> Result<DelayLine> {
        let (lanes, new) = channel();
        std::thread::Builder::new().name("delay-line".into()).spawn(move || carry(&new, round_trip / 2))?;
        Ok(DelayLine(lanes))
    }

    /// Makes a link with ends of these names. It ends when either of them is removed.
    pub fn add(&self, node_end: &str, port: &str) -> Result<()> {
        let make = |name| tap::make(name).map(Arc::new).context("--round-trip needs /dev/net/tun");
        let (node, port) = (make(node_end)?, make(port)?);
        self.0.send(Lane { from: node.clone(), to: port.clone(), is_slow: true })?;
        Ok(self.0.send(Lane { from: port, to: node, is_slow: false })?)
    }
}

fn carry(new: &Receiver<Lane>, delay: Duration) {
    // A wire does not wait for a CPU. Without these settings it is merely less exact.
    let _ = nix::sys::prctl::set_timerslack(1);
    let _ = sched::set_attributes(0, &sched::first_in_first_out(1, 0));
    let (mut lanes, mut frame) = (Vec::new(), vec![0; FRAME]);
    let mut on_the_way = VecDeque::<(Instant, Arc<File>, Vec<u8>)>::new();
    // A device that is down refuses frames.
    let deliver = |mut to: &File, frame: &[u8]| _ = to.write(frame);
    loop {
        lanes.extend(new.try_iter());
        let wait =
            on_the_way.front().map_or(LOOK_EVERY, |(due, ..)| due.saturating_duration_since(Instant::now()));
        let mut ends: Vec<_> =
            lanes.iter().map(|lane| PollFd::new(lane.from.as_fd(), PollFlags::POLLIN)).collect();
        let _ = ppoll(&mut ends, Some(wait.into()), None);
        if let Some((_, to, frame)) = on_the_way.front().filter(|(due, ..)| *due <= Instant::now()) {
            deliver(to, frame);
            on_the_way.pop_front();
        }
        let mut removed = Vec::new();
        for lane in &lanes {
            match (&*lane.from).read(&mut frame) {
                Ok(length) if !lane.is_slow => deliver(&lane.to, &frame[..length]),
                Ok(length) if on_the_way.len() < MOST_FRAMES => {
                    on_the_way.push_back((Instant::now() + delay, lane.to.clone(), frame[..length].to_vec()));
                }
                Err(error) if error.kind() != ErrorKind::WouldBlock => removed.push(lane.from.clone()),
                _ => {}
            }
        }
        lanes.retain(|lane| {
            !removed.iter().any(|end| Arc::ptr_eq(end, &lane.from) || Arc::ptr_eq(end, &lane.to))
        });
    }
}
