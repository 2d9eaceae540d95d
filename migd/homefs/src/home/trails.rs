//! The files that earlier jobs have picked one after the other.
//!
//! An interpreter or a compiler that starts looks up hundreds of names in many folders, and the same ones each time. Home writes
//! such look-ups into *trails*. When a later guest of the same user asks for a name of a trail,
//! the answers about the next ones come ahead (`foresight.rs`).
//!
//! A trail is only a guess. So all shepherds of a node share one file without a lock, in which a trail may take another's place.
//! The file has slots for trails, and behind them an index: for the number of each step, the slot of its last trail (u16).

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use foldhash::HashSet;

use super::nodes::Key;
use super::{Call, Connection, Shared, foresight};
use crate::abi::{Answer, COVERED, FOLLOWS_TRAILS, InHeader, ROOT_ID, Reader, Reply, op};
use crate::foresight::{Asked, MOST_QUESTIONS, Part, Wish, put_questions, questions};

/// The number of slots, and the length of each.
const SLOTS: u64 = 1024;
const SLOT: usize = 4096;
/// The number of places in the index.
const INDEX: u64 = 1 << 18;
/// Most steps of a trail.
const MOST: usize = 32;
/// A pause that ends a trail.
const PAUSE: Duration = Duration::from_millis(500);
/// Most look-ups of one stay that count. A guest with more has long been through its start.
const MOST_OF_STAY: usize = 4096;

/// The root has no key of its own.
const ROOT: Key = Key { view: 0, mount: 0, dev: 0, ino: 0 };

static FILE: OnceLock<File> = OnceLock::new();

/// Has trails kept in this file, which no restart of the machine need outlive. Without it there are none.
pub fn keep_trails_in(path: &Path) {
    match File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path) {
        Ok(file) => _ = FILE.set(file),
        Err(error) => tracing::debug!(%error, "guests ask for each file of a program's start"),
    }
}

/// A look-up, and the questions about its file.
struct Step {
    folder: Key,
    name: Vec<u8>,
    questions: Vec<Asked>,
}

impl Step {
    fn put(&self, out: &mut Reply) {
        [self.folder.mount, self.folder.dev, self.folder.ino].into_iter().for_each(|word| out.u64(word));
        out.bytes(&self.name);
        out.bytes(&[0]);
        put_questions(out, &self.questions);
    }

    fn read(r: &mut Reader<'_>) -> Answer<Step> {
        let folder = Key { view: 0, mount: r.u64()?, dev: r.u64()?, ino: r.u64()? };
        Ok(Step { folder, name: r.name()?.to_vec(), questions: questions(r)? })
    }

    /// A hash of the step and its user.
    fn number(&self, user: u32) -> u64 {
        let place = [user.into(), self.folder.mount, self.folder.dev, self.folder.ino].map(u64::to_le_bytes);
        Reader(blake3::Hasher::new().update(place.as_flattened()).update(&self.name).finalize().as_bytes())
            .u64()
            .unwrap_or(0)
    }
}

#[derive(Default)]
struct State {
    /// The trail that is being made, its user, and the time of its last step.
    steps: Vec<Step>,
    last: Option<(u32, Instant)>,
    /// The number of the last step's request, and the node that it has found.
    request: u64,
    found: u64,
    /// The numbers of all steps that were made or answered so far.
    seen: HashSet<u64>,
}

impl State {
    fn add(&mut self, step: Step, header: &InHeader, found: u64) {
        let last = self.last.replace((header.uid, Instant::now()));
        if self.steps.len() == MOST
            || last.is_some_and(|(user, at)| user != header.uid || at.elapsed() > PAUSE)
        {
            self.steps.clear();
        }
        let entry = entry_of(step.number(header.uid));
        self.steps.push(step);
        (self.request, self.found) = (header.unique, found);
        self.save().and_then(|slot| FILE.get()?.write_all_at(&slot.to_le_bytes(), entry).ok());
    }

    /// Writes the trail, and returns its slot.
    fn save(&self) -> Option<u16> {
        let (user, _) = self.last?;
        let slot = self.steps.first()?.number(user) % SLOTS;
        let mut out = Reply::empty();
        out.u32(user);
        self.steps.iter().for_each(|step| step.put(&mut out));
        // An empty name ends the trail.
        out.bytes(&[0; 32]);
        FILE.get()?.write_all_at(out.body().get(..SLOT).unwrap_or(out.body()), slot * SLOT as u64).ok()?;
        Some(slot as u16)
    }
}

/// The place of a step's entry in the index.
fn entry_of(number: u64) -> u64 {
    SLOTS * SLOT as u64 + number % INDEX * 2
}

/// The rest of a user's trail, from a step on.
fn load(first: &Step, user: u32) -> Option<Vec<Step>> {
    let (mut entry, mut slot) = ([0; 2], [0; SLOT]);
    FILE.get()?.read_at(&mut entry, entry_of(first.number(user))).ok()?;
    FILE.get()?.read_at(&mut slot, u64::from(u16::from_le_bytes(entry)) * SLOT as u64).ok()?;
    let mut r = Reader(slot.strip_prefix(&user.to_le_bytes())?);
    let steps = std::iter::from_fn(|| Step::read(&mut r).ok()).take(MOST);
    let rest: Vec<Step> =
        steps.skip_while(|step| step.folder != first.folder || step.name != first.name).collect();
    (rest.len() > 1).then_some(rest)
}

/// The way of one host's guests.
#[derive(Default)]
pub struct Trails(Mutex<State>);

impl Trails {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the node that a LOOKUP has found, if that was the last step.
    pub fn found(&self, request: u64, node: u64) {
        let mut state = self.lock();
        if state.request == request {
            state.found = node;
        }
    }

    /// Adds an OPEN or an ACCESS to the last step, if it is about that step's file.
    pub fn asked(&self, header: &InHeader, question: &[u8]) {
        let mut state = self.lock();
        if state.found == header.nodeid
            && let Some(step) = state.steps.last_mut()
        {
            // Home opens a file in the first way that is asked for.
            step.questions.insert(0, (header.opcode, question.to_vec()));
            step.questions.truncate(MOST_QUESTIONS);
            state.save();
        }
    }
}

/// The step of a LOOKUP, unless the guests have made it before.
fn new_step(shared: &Shared, connection: &Connection, header: &InHeader, name: &[u8]) -> Option<Step> {
    FILE.get()?;
    shared.leases.watch_of(header.nodeid)?;
    let folder = if header.nodeid == ROOT_ID { ROOT } else { shared.nodes.key(header.nodeid)? };
    // These names mean something else on a host.
    let is_special = folder == ROOT && (COVERED.contains(&name) || name == shared.token_name.as_bytes());
    let step = Step { folder, name: name.to_vec(), questions: Vec::new() };
    let (number, seen) = (step.number(header.uid), &mut connection.trails.lock().seen);
    (!is_special && seen.len() < MOST_OF_STAY && seen.insert(number)).then_some(step)
}

/// Takes an [`op::PICKED`].
pub(super) fn picked(shared: &Shared, connection: &Connection, found: u64, request: &[u8]) -> Option<()> {
    let (header, body) = InHeader::parse(request)?;
    if header.opcode == op::LOOKUP {
        let step = new_step(shared, connection, &header, Reader(body).name().ok()?)?;
        connection.trails.lock().add(step, &header, found);
    } else {
        connection.trails.asked(&header, body);
    }
    Some(())
}

/// Notes a LOOKUP with the questions that the host expects, and sends the answers of the trail that goes on from it.
/// `None`: there is no such trail.
pub(super) fn follow(call: &mut Call<'_>, body: &[u8], expected: &[Asked]) -> Option<()> {
    let mut r = Reader(body);
    let (name, &wanted) = (r.name().ok()?, r.0.first()?);
    let (shared, connection) = (call.shared, call.connection);
    let step = new_step(shared, connection, &call.header, name)?;
    let mut state = connection.trails.lock();
    let Some(trail) = load(&step, call.header.uid).filter(|_| wanted == FOLLOWS_TRAILS) else {
        state.add(Step { questions: expected.to_vec(), ..step }, &call.header, 0);
        return None;
    };
    state.steps.clear();
    state.seen.remove(&step.number(call.header.uid));
    drop(state);
    for step in trail {
        let (number, Step { folder, name, questions }) = (step.number(call.header.uid), step);
        // The way to a folder may lead through one that is in no trail. The trail then goes on when the guest gets there.
        let folder = if folder == ROOT { Some(ROOT_ID) } else { shared.nodes.number(&folder) };
        if let Some(folder) = folder.filter(|_| connection.trails.lock().seen.insert(number)) {
            // The host asks by itself for what does not come.
            let _ =
                foresight::of_name(call, &Wish { folder, questions, ..Wish::default() }, &name, Part::TRAIL);
        }
    }
    Some(())
}
