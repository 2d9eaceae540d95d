use super::*;
use crate::series::store::{Checkpoint, Manifest};
use std::collections::HashSet;
use std::fs;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;

const SECRET: Secret = Secret([7; 32]);

/// A job's folder with a file `a`, and the first generation of its journal.
struct Job {
    folder: TempDir,
    writer: Writer,
}

fn look_at(path: &Path) -> Attributes {
    nix::sys::stat::lstat(path).expect("is there").into()
}

impl Job {
    fn new() -> Job {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("a"), "as it was").expect("written");
        let writer = Writer::begin(&folder.path().join("c"), SECRET, 1, Origin::now(true)).expect("begun");
        Job { folder, writer }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn note(&self, name: &str, undo: Undo) -> Note {
        Note {
            path: self.path(name).into(),
            folder: Some(look_at(self.folder.path()).id),
            person: (0, 0),
            undo,
        }
    }

    fn add(&mut self, entry: Entry, bytes: &[u8]) {
        self.writer.add(&entry, bytes).and_then(|()| self.writer.flush()).expect("written");
    }

    fn read(&self) -> io::Result<Journal> {
        Journal::of_writer(self.writer.descriptor(), SECRET, 1)
    }

    fn undo(&self) -> Undone {
        self.read().and_then(|journal| journal.undo(HashSet::new(), &mut |_| {})).expect("undone")
    }

    /// Ends the journal, as the job's end does.
    fn end(&mut self) {
        self.writer = Writer::begin(&self.path("elsewhere"), SECRET, 1, Origin::now(true)).expect("begun");
    }

    fn review(&self) -> io::Result<Review> {
        let manifest = Manifest { home_journal: SECRET.name(1), ..Manifest::default() };
        Review::of(&Checkpoint { folder: self.path("c"), manifest }, &[], Running::Refuse)
    }

    fn contents(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    /// Notes that `a` is about to take the place of `b`.
    fn begin_rename(&mut self) {
        fs::write(self.path("b"), "replaced").expect("written");
        self.add(Entry::Takes(self.path("a").into(), look_at(&self.path("a")).id), &[]);
        self.add(
            Entry::Pending(self.note("b", Undo::Make(look_at(&self.path("b")), Contents::Bytes))),
            b"replaced",
        );
        self.add(Entry::Pending(self.note("a", Undo::Rename(self.path("b").into(), false))), &[]);
    }

    fn make(&mut self, name: &str) {
        fs::write(self.path(name), "new").expect("written");
        self.add(Entry::Note(self.note(name, Undo::Remove(Some(look_at(&self.path(name)).id)))), &[]);
    }
}

#[test]
fn a_writer_may_be_killed_before_or_after_a_change_of_names() {
    for is_made in [false, true] {
        let mut job = Job::new();
        job.begin_rename();
        if is_made {
            fs::rename(job.path("a"), job.path("b")).expect("renamed");
        }
        assert_eq!(job.undo().notes(), [""; 0]);
        assert_eq!(
            ["a", "b"].map(|name| job.contents(name)),
            ["as it was", "replaced"].map(|old| Some(old.into()))
        );
    }
}

#[test]
fn a_write_under_way_is_taken_back_but_not_one_of_others() {
    for (is_under_way, wanted) in [(true, "as it was"), (false, "something longer")] {
        let mut job = Job::new();
        let former = look_at(&job.path("a"));
        let version = if is_under_way { Version::Any } else { former.version() };
        job.add(Entry::Touched(0, Touched { id: former.id, version, place: None, is_given: false }), &[]);
        job.add(Entry::Note(job.note("a", Undo::Attributes(0, former))), &[]);
        job.add(Entry::Note(job.note("a", Undo::Write(0, 0))), b"as it was");
        fs::write(job.path("a"), "something longer").expect("written");
        assert_eq!(job.undo().left.is_empty(), is_under_way);
        assert_eq!(job.contents("a").as_deref(), Some(wanted));
    }
}

#[test]
fn bytes_that_may_have_passed_through_a_pipe_prevent_a_restart() {
    let mut job = Job::new();
    job.add(Entry::Passes, &[]);
    assert!(job.read().is_err_and(|error| error.to_string().contains("pipe")));
    job.add(Entry::Written((1, 2)), b"line");
    assert_eq!(job.undo().pipes[&(1, 2)].written.bytes(), 4);
}

#[test]
fn recorded_bytes_count_unless_they_have_their_entry() {
    for has_entry in [false, true] {
        let mut job = Job::new();
        let label = job.writer.label((1, 2), false);
        if has_entry {
            job.add(Entry::Read((1, 2)), b"line");
        }
        let (mut journal, mut bytes) = (job.read().expect("read"), Vec::new());
        journal
            .add_recorded(label, b"line")
            .and_then(|()| journal.pipes[&(1, 2)].read.copy_to(&mut bytes))
            .expect("added");
        assert_eq!(bytes, b"line");
    }
}

#[test]
fn a_shepherd_believes_no_entry_that_the_user_has_written_or_changed() {
    let mut job = Job::new();
    let path = job.path("c").join(SECRET.name(1));
    let file = File::options().write(true).open(&path).expect("opened");
    let entry = Entry::Note(job.note("a", Undo::Remove(None)));
    let forged = Secret([8; 32]).frame(1, job.writer.length, &entry, &[]).expect("encoded");
    file.write_all_at(&forged, job.writer.length).expect("written");
    assert_eq!((job.undo().changes, job.contents("a").is_some()), (0, true));
    job.begin_rename();
    let whole = fs::read(&path).expect("read");
    assert!(job.writer.read_back(&job.writer).is_ok());
    // The header is not signed: it can only make a restore on its own refuse.
    let first = SECRET.frame(1, 0, &Entry::Begins(FORMAT), &[]).expect("encoded").len() as u64;
    for at in (0..first).chain(first + header::LENGTH as u64..job.writer.length) {
        file.write_all_at(&[whole[at as usize] ^ 1], at).expect("written");
        assert!(job.writer.read_back(&job.writer).is_err(), "byte {at}");
        file.write_all_at(&whole, 0).expect("written");
    }
}

#[test]
fn a_restore_on_its_own_follows_the_generations_once_and_spares_later_work() {
    let mut job = Job::new();
    job.make("first");
    let next = Writer::begin(&job.path("c"), SECRET, 5, Origin::now(true)).expect("begun");
    job.writer.lead_to(&next).expect("written");
    job.writer = next;
    job.make("second");
    job.make("edited");
    let later = std::time::SystemTime::now() + Duration::from_mins(1);
    File::open(job.path("edited")).and_then(|file| file.set_modified(later)).expect("set");
    assert_eq!(job.review().err().map(|error| error.kind()), Some(io::ErrorKind::ResourceBusy));
    job.end();
    let mut review = job.review().expect("read");
    assert!(review.has_changes() && job.contents("first").is_some());
    let (undone, _) = review.put_back().expect("undone");
    assert_eq!((undone.changes, review.obstacles.keys().collect()), (2, vec![&job.path("edited")]));
    assert_eq!(["first", "second", "edited"].map(|name| job.contents(name).is_some()), [false, false, true]);
}

impl Job {
    /// Puts the watcher's generation in the place of the first one, and begins two stays beside each other.
    fn spread(&mut self) -> [Writer; 2] {
        self.writer = Writer::begin(&self.path("c"), SECRET, 1, Origin::now(false)).expect("begun");
        [8, 9].map(|byte| {
            let stay =
                Writer::begin(&self.path("c"), Secret([byte; 32]), 1, Origin::now(true)).expect("begun");
            self.add(Entry::Stay(stay.path().into()), &[]);
            stay
        })
    }

    fn rename_away(&self, stay: &mut Writer, from: &str, to: &str) {
        let note = Note { folder: None, ..self.note(from, Undo::Rename(self.path(to).into(), false)) };
        for entry in [Entry::now(), Entry::Note(note)] {
            stay.add(&entry, &[]).expect("written");
        }
        fs::rename(self.path(from), self.path(to)).expect("renamed");
    }

    /// Returns the reasons why the files are not as they were.
    fn put_back(&mut self, stays: [Writer; 2]) -> Vec<String> {
        drop(stays);
        self.end();
        let mut review = self.review().expect("read");
        review.put_back().expect("undone");
        review.reasons()
    }
}

#[test]
fn changes_of_stays_beside_each_other_are_taken_back_in_the_order_of_their_times() {
    let mut job = Job::new();
    let mut stays = job.spread();
    for (stay, from, to) in [(1, "a", "b"), (0, "b", "d"), (1, "d", "e")] {
        job.rename_away(&mut stays[stay], from, to);
    }
    assert_eq!(job.put_back(stays), [""; 0]);
    assert_eq!(job.contents("a").as_deref(), Some("as it was"));
}

#[test]
fn a_new_folder_of_several_stays_is_discarded_and_no_older_file_with_it() {
    for (moves_in, is_name_taken) in [(false, false), (true, false), (true, true)] {
        let mut job = Job::new();
        let mut stays = job.spread();
        fs::create_dir(job.path("new")).and_then(|()| fs::write(job.path("new/x"), "")).expect("made");
        job.add(Entry::Note(Note::at_home(&job.path("new"), Undo::Discard)), &[]);
        job.rename_away(&mut stays[0], "new/x", "new/y");
        if moves_in {
            job.rename_away(&mut stays[1], "a", "new/a");
        } else {
            // A process at home has removed the file, so the stay's note alone would fail.
            fs::remove_file(job.path("new/y")).expect("removed");
        }
        is_name_taken.then(|| fs::write(job.path("a"), "another").expect("written"));
        assert_eq!(job.put_back(stays).is_empty(), !is_name_taken);
        assert_eq!(job.contents(if is_name_taken { "new/a" } else { "a" }).as_deref(), Some("as it was"));
        assert_eq!(job.path("new").exists(), is_name_taken);
    }
}

#[test]
fn the_scratch_needs_no_notes_unless_a_file_was_moved_there() {
    for moves_in in [false, true] {
        let mut job = Job::new();
        fs::create_dir(job.path("own")).expect("made");
        job.add(Entry::Note(job.note("own/large", Undo::Changed)), &[]);
        fs::write(job.path("own/result"), "result").expect("written");
        for (from, to) in [("own/result", "result")].into_iter().chain(moves_in.then_some(("a", "own/a"))) {
            job.add(Entry::Note(job.note(from, Undo::Rename(job.path(to).into(), false))), &[]);
            fs::rename(job.path(from), job.path(to)).expect("renamed");
        }
        job.end();
        let (home_journal, scratch) = (SECRET.name(1), Some(job.path("own")));
        let manifest = Manifest { home_journal, scratch, ..Manifest::default() };
        let checkpoint = Checkpoint { folder: job.path("c"), manifest };
        let mut review = Review::of(&checkpoint, &[], Running::Refuse).expect("read");
        assert_eq!(review.obstacles.contains_key(&job.path("own/large")), moves_in);
        if !moves_in {
            review.put_back().expect("undone");
            assert!(review.obstacles.is_empty() && !job.path("result").exists());
        }
    }
}

#[test]
fn a_journal_that_is_short_or_gone_is_an_obstacle() {
    let mut job = Job::new();
    job.make("first");
    job.end();
    assert_eq!(job.review().expect("read").reasons(), [""; 0]);
    let path = job.path("c").join(SECRET.name(1));
    let file = File::options().write(true).open(&path).expect("opened");
    for length in (0..file.metadata().expect("there").len()).rev() {
        file.set_len(length).expect("cut");
        assert!(job.review().expect("read").obstacles.contains_key(&path), "{length} bytes");
    }
    fs::remove_file(&path).expect("removed");
    assert!(job.review().expect("read").obstacles.contains_key(&path));
}

#[test]
fn a_node_with_other_folders_changes_nothing() {
    let mut job = Job::new();
    let note = job.note("gone", Undo::Make(look_at(&job.path("a")), Contents::Bytes));
    job.add(Entry::Note(Note { folder: Some((1, u64::MAX)), ..note }), b"old");
    job.end();
    let mut review = job.review().expect("read");
    review.put_back().expect("tried");
    assert_eq!((review.obstacles.len(), job.contents("gone")), (1, None));
}

/// Every kind of entry, as the sample of a format has them.
fn entries_of_sample(format: u32) -> Vec<Entry> {
    let former = Attributes {
        id: (1, 2),
        mode: 0o100644,
        links: 1,
        owner: (3, 4),
        device: 0,
        size: 5,
        read: (6, 7),
        written: (8, 9),
    };
    let note = |undo| Note { path: "/nowhere/a".into(), folder: Some((1, 10)), person: (3, 4), undo };
    let touched =
        |version| Entry::Touched(0, Touched { id: (1, 2), version, place: Some(11), is_given: true });
    let undos = [
        Undo::Remove(Some((1, 2))),
        Undo::Make(former, Contents::Bytes),
        Undo::Make(former, Contents::Place(12)),
        Undo::Rename("/nowhere/b".into(), true),
        Undo::Attributes(0, former),
        Undo::Write(0, 4096),
        Undo::Impossible("why".into()),
    ];
    let of_names = [
        Entry::Takes("/nowhere/a".into(), (1, 2)),
        Entry::Pending(note(Undo::Remove(None))),
        Entry::Done(true),
    ];
    let others =
        [Entry::Beat, Entry::Passes, Entry::Read((13, 14)), Entry::Written((13, 15)), Entry::Next(2, 16)];
    let versions = [former.version(), Version::Any, Version::OfOthers].map(touched);
    let at_home = [Undo::Discard, Undo::Restore(former), Undo::Shorten(former, 17), Undo::Changed];
    let origin = Origin { boot_id: b"boot".into(), begun: 18, is_ahead: true, streams: vec![(19, 20)] };
    let folders = || vec![OsString::from("/nowhere")];
    let of_chains = [
        Entry::NextFolder("/nowhere".into()),
        Entry::Stay("/nowhere/c".into()),
        Entry::Unwatched(Some(folders())),
        Entry::Folders(folders()),
        Entry::Ends,
    ];
    let since_2 = at_home.map(note).map(Entry::Note).into_iter().chain(of_chains).filter(|_| format >= 2);
    (format >= 2)
        .then_some(Entry::Origin(origin))
        .into_iter()
        .chain(versions)
        .chain(undos.map(note).map(Entry::Note))
        .chain(of_names)
        .chain(since_2)
        .chain(others)
        .collect()
}

#[test]
fn the_formats_are_those_of_the_samples() {
    for format in 1..=FORMAT {
        let mut written = SECRET.frame(1, 0, &Entry::Begins(format), &[]).expect("encoded");
        written.extend([0; header::LENGTH].iter().filter(|_| format >= 2));
        for entry in entries_of_sample(format) {
            written.extend(SECRET.frame(1, written.len() as u64, &entry, b"bytes").expect("encoded"));
        }
        let sample = format!("{}/tests/checkpoints/format-{format}.journal", env!("CARGO_MANIFEST_DIR"));

        assert!(fs::read(&sample).expect("the sample") == written, "format {format}");
        let read = Journal::default().read(File::open(sample).expect("opened"), 1, None).expect("read");
        assert_eq!(read.notes.len(), if format == 1 { 8 } else { 12 });
    }
}
