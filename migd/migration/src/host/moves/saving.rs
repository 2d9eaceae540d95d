//! Takes a checkpoint of the guests, and sends it home. They are served all the while, except for the freeze.

use super::send::FromHost;
use crate::error::MoveError;
use crate::host::{Host, STEP_LIMIT};
use crate::preflight;
use crate::transfer::source::SourceNode;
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
use wire::chunks::Chunks;
use wire::link::ImageWriter;
use wire::session::{CheckpointWish, FrozenFiles, ToHome};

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
            host.guests.take_in_deputies();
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

fn take(epoch: u64, series: &mut Series, out: &mut Chunks<Serving<'_, '_>>) -> Result<Taken, MoveError> {
    let host = out.0.host;
    let mut part = Part::new(out).map_err(MoveError::failed)?;
    let files = {
        let host = host.borrow();
        host.stay.handles.look(host.guests.known.iter().map(|guest| guest.pid))
    };
    series.write_ahead(&mut part).map_err(MoveError::failed)?;
    host.borrow_mut().attend_until_closed(&files).map_err(MoveError::failed)?;
    // The frozen guests' requests to home must not wait behind their memory.
    part.output().map_err(MoveError::failed)?.0.await_room(0).map_err(MoveError::failed)?;
    let mut host = host.borrow_mut();
    host.end_pause();
    let begun = Instant::now();
    let mut tree = host.guests.freeze_all().map_err(|error| MoveError::while_("freezing it", error))?;
    let taken = read_frozen(&mut host, epoch, &mut tree, series, &mut part);
    host.shared.resources.each().for_each(|resource| resource.thaw());
    let thawed = tree.thaw();
    let freeze_us = begun.elapsed().as_micros() as u64;
    host.stay.thawed();
    host.stay.handles.let_go();
    drop(host);
    let taken = thawed.map_err(MoveError::from).and(taken)?;
    part.finish().map_err(MoveError::failed)?;
    Ok(Taken { freeze_us, ..taken })
}

/// Takes a checkpoint. Home learns of a failure at the end of the part.
pub fn checkpoint(host: &mut Host, epoch: u64, wish: CheckpointWish) {
    let Some(link) = host.stay.home.link.get().cloned() else { return };
    let mut series = host.departing.series.take().unwrap_or_else(|| Series::for_user(wish.reader));
    if wish.is_whole {
        series.begin_chain(wish.reader);
    }
    let pids = host.guests.pids();
    // Calls that wait at home are interrupted for a moment.
    host.stay.freezing.store(true, Ordering::Release);
    series.follow(&pids);
    host.stay.thawed();
    let out = ImageWriter::new(link, Arc::clone(&host.stay.home.credits), epoch, STALL_LIMIT);
    let (name, served) = (host.args.name.clone(), RefCell::new(&mut *host));
    let mut out = Chunks(Serving { out, host: &served });
    let outcome = take(epoch, &mut series, &mut out).map_err(|error| format!("on {name}: {}", error.why()));
    let is_sent = out.end(&outcome).is_ok() && outcome.is_ok();
    host.stay.handles.let_go();
    if is_sent && wish.goes_on {
        series.rest();
        host.departing.series = Some(series);
    } else {
        series.stop();
    }
}

/// Reads the frozen guests as for a move, and has home mark their files.
fn read_frozen(
    host: &mut Host,
    epoch: u64,
    tree: &mut FrozenTree,
    series: &mut Series,
    part: &mut Part<impl Write>,
) -> Result<Taken, MoveError> {
    host.report_closes(true);
    let mut node = FromHost { host, epoch };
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
    host.stay.tell(&ToHome::FrozenFiles(FrozenFiles::of(epoch, &images)));
    series.write_frozen(part, tree, &images, &objects).map_err(MoveError::failed)
}
