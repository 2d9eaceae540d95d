//! Takes a checkpoint of the guests, and sends it home. They are served all the while, except for the freeze.

use super::send::FromHost;
use super::{Host, STEP_LIMIT};
use crate::messages::session::{CheckpointWish, Stands, ToHome};
use crate::move_error::MoveError;
use crate::preflight;
use crate::source::SourceNode;
use crate::transport::chunks::Chunks;
use crate::transport::link::ImageWriter;
use checkpoint::dump::objects;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::inspect::Rules;
use checkpoint::series::{Part, Series, Taken};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Most bytes under way while the guests run. Their requests for files wait behind these.
const WINDOW: usize = 1 << 20;
/// How long home may take nothing while the guests are frozen.
const STALL_LIMIT: Duration = Duration::from_secs(5);

/// The link, for a writer that serves the guests whenever it has to wait.
struct Serving<'a, 'b> {
    out: ImageWriter,
    /// The host is borrowed while the guests are frozen.
    host: &'a RefCell<&'b mut Host>,
}

impl Serving<'_, '_> {
    /// Serves the guests until at most so many bytes are under way.
    fn await_room(&self, most: usize) -> io::Result<()> {
        let Ok(mut host) = self.host.try_borrow_mut() else { return Ok(()) };
        let begun = Instant::now();
        loop {
            host.attend_while_copying()?;
            host.take_in_deputies();
            match self.out.await_room(most)? {
                true => return Ok(()),
                false if begun.elapsed() > STEP_LIMIT => return Err(io::Error::other("home takes no data")),
                false => {}
            }
        }
    }
}

impl Write for Serving<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.out.is_filled_by(bytes.len()) {
            self.await_room(WINDOW)?;
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Host {
    /// Takes a checkpoint. Home learns of a failure at the end of the part.
    pub(super) fn checkpoint(&mut self, epoch: u64, wish: CheckpointWish) {
        let Some(link) = self.wiring.link.get().cloned() else { return };
        let mut series = self.series.take().unwrap_or_else(|| Series::for_user(wish.reader));
        if wish.is_whole {
            series.begin_chain(wish.reader);
        }
        let natives = self.natives().into_iter().map(|found| found.pid);
        let pids: Vec<i32> = self.guests.iter().map(|guest| guest.pid).chain(natives).collect();
        // Calls that wait at home are interrupted for a moment.
        self.wiring.freezing.store(true, Ordering::Release);
        series.follow(&pids);
        self.thawed();
        let out = ImageWriter::new(link, Arc::clone(&self.wiring.credits), epoch, STALL_LIMIT);
        let (name, host) = (self.args.name.clone(), RefCell::new(&mut *self));
        let mut out = Chunks(Serving { out, host: &host });
        let outcome =
            take(epoch, &mut series, &mut out).map_err(|error| format!("on {name}: {}", error.why()));
        let is_sent = out.end(&outcome).is_ok() && outcome.is_ok();
        self.wiring.handles.let_go();
        if is_sent && wish.goes_on {
            series.rest();
            self.series = Some(series);
        } else {
            series.stop();
        }
    }

    /// Tells home that files were not closed by the death of the first guest. Of that death, home hears in a moment.
    pub(super) fn confirm_closes(&self, handles: Vec<u64>) {
        let first =
            self.guests.iter().find(|guest| self.welcome.as_ref().is_some_and(|it| it.pid == guest.inside));
        if first.is_some_and(|guest| checkpoint::tracee::goes_on(guest.pid)) {
            self.tell(&ToHome::Closes { handles });
        }
    }

    /// Stops following the guests' memory for checkpoints. Only one can follow it at a time.
    pub(super) fn stop_series(&mut self) {
        self.series.take().into_iter().for_each(|mut series| series.stop());
    }

    /// Reads the frozen guests as for a move, and has home mark their files.
    fn read_frozen(
        &mut self,
        epoch: u64,
        tree: &mut FrozenTree,
        series: &mut Series,
        part: &mut Part<impl Write>,
    ) -> Result<Taken, MoveError> {
        self.tell_unlocks();
        let mut node = FromHost { host: self, epoch };
        node.tell_directories(tree)?;
        let mut images = tree.read_states().map_err(|error| MoveError::while_("reading its state", error))?;
        node.read_sockets(tree, &mut images)?;
        node.translate(tree, &mut images)?;
        let blockers = preflight::blockers_of_images(&images);
        if !blockers.is_empty() {
            return Err(MoveError::Blocked(blockers));
        }
        let objects = objects::collect(&tree.pids(), &mut images, Rules::Homed, &BTreeSet::new());
        let mut objects = objects.map_err(|error| MoveError::while_("looking at what they share", error))?;
        node.name_files(&mut images, &mut objects)?;
        node.complete(&mut images);
        self.tell(&ToHome::Stands(Stands::of(epoch, &images)));
        series.write_frozen(part, tree, &images, &objects).map_err(MoveError::failed)
    }
}

fn take(epoch: u64, series: &mut Series, out: &mut Chunks<Serving<'_, '_>>) -> Result<Taken, MoveError> {
    let host = out.0.host;
    let mut part = Part::new(out).map_err(MoveError::failed)?;
    let files = {
        let host = host.borrow();
        host.wiring.handles.look(host.guests.iter().map(|guest| guest.pid))
    };
    series.write_ahead(&mut part).map_err(MoveError::failed)?;
    host.borrow_mut().attend_until_closed(&files).map_err(MoveError::failed)?;
    // The frozen guests' requests to home must not wait behind their memory.
    part.output().map_err(MoveError::failed)?.0.await_room(0).map_err(MoveError::failed)?;
    let mut host = host.borrow_mut();
    host.end_pause();
    let begun = Instant::now();
    let mut tree = host.freeze_all().map_err(|error| MoveError::while_("freezing it", error))?;
    let taken = host.read_frozen(epoch, &mut tree, series, &mut part);
    let thawed = tree.thaw();
    let freeze_us = begun.elapsed().as_micros() as u64;
    host.thawed();
    host.wiring.handles.let_go();
    drop(host);
    let taken = thawed.map_err(MoveError::from).and(taken)?;
    part.finish().map_err(MoveError::failed)?;
    Ok(Taken { freeze_us, ..taken })
}
