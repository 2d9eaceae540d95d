//! The journal of a task's steps: a file in its scratch folder, with a line of JSON for the start and for the end of each.
//!
//! A step writes it without any connection, so it needs no server, and its job can still be moved and saved. Whoever has made the
//! folder reads it, and tells the server: a launcher, or the command of an allocation.

use crate::StepEntry;
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The variable that names the scratch folder. Scripts may change `TMPDIR`.
pub const FOLDER: &str = "MOSQ_SCRATCH";
/// So many steps of a task are recorded.
pub const MOST_STEPS: usize = 1000;
/// The most bytes of a journal that are read, and the most [weight](StepEntry::weight) of one task's steps.
const MOST_BYTES: usize = 1 << 20;
const NAME: &str = ".mosq-journal";

/// Notes the start or the end of a step.
pub fn append(folder: &Path, step: &StepEntry) -> io::Result<()> {
    if step.id as usize >= MOST_STEPS {
        return Ok(());
    }
    let line = serde_json::to_string(step)? + "\n";
    File::options().append(true).create(true).mode(0o600).open(folder.join(NAME))?.write_all(line.as_bytes())
}

/// The user's own plain file. Root reads it, and the user may have put a link or a FIFO in the place of it or of its folder.
fn open_of(folder: &Path, uid: u32) -> Option<File> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let folder = open(folder, flags | OFlag::O_DIRECTORY, Mode::empty()).ok()?;
    let file = File::from(openat(folder, NAME, flags, Mode::empty()).ok()?);
    file.metadata().is_ok_and(|it| it.is_file() && it.uid() == uid).then_some(file)
}

/// The whole lines of a user's journal from `offset` on, which is advanced. Damaged ones are left out.
pub fn read(folder: &Path, uid: u32, offset: &mut usize) -> Vec<StepEntry> {
    let Some(mut file) = open_of(folder, uid) else { return Vec::new() };
    let (mut bytes, most) = (Vec::new(), MOST_BYTES.saturating_sub(*offset) as u64);
    // What could not be read is tried again the next time.
    let _ =
        file.seek(io::SeekFrom::Start(*offset as u64)).and_then(|_| file.take(most).read_to_end(&mut bytes));
    let lines = bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
    lines.inspect(|line| *offset += line.len()).filter_map(|line| serde_json::from_slice(line).ok()).collect()
}

/// Adds news to the steps of a task, as far as its limits allow. News may come twice, and in any order.
pub fn merge(steps: &mut Vec<StepEntry>, news: Vec<StepEntry>) {
    let mut weight: usize = steps.iter().map(StepEntry::weight).sum();
    for new in news {
        // Steps that ranks start on several nodes may have one number.
        match steps.binary_search_by_key(&(new.id, new.started_ms), |step| (step.id, step.started_ms)) {
            Ok(at) => steps[at].end = steps[at].end.or(new.end),
            Err(at) if steps.len() < MOST_STEPS && weight + new.weight() <= MOST_BYTES => {
                weight += new.weight();
                steps.insert(at, new);
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Exit;
    use std::os::unix::fs::symlink;

    fn step(id: u32, end: Option<(u64, Exit)>) -> StepEntry {
        StepEntry { id, end, ..StepEntry::default() }
    }

    #[test]
    fn each_whole_line_is_read_once() {
        let (folder, uid, mut offset) =
            (tempfile::tempdir().expect("made"), nix::unistd::getuid().as_raw(), 0);
        let folder = folder.path();
        let write = |text: &str| {
            let mut file = File::options().append(true).open(folder.join(NAME)).expect("opened");
            file.write_all(text.as_bytes()).expect("written");
        };
        append(folder, &step(0, None)).expect("written");
        write("damaged\n{\"id\":");
        assert_eq!(read(folder, uid, &mut offset), [step(0, None)]);
        write("1}\n");
        assert_eq!(read(folder, uid, &mut offset), [step(1, None)]);
        assert_eq!(read(folder, uid, &mut offset), []);
    }

    #[test]
    fn only_the_users_own_plain_file_is_read() {
        let (top, uid) = (tempfile::tempdir().expect("made"), nix::unistd::getuid().as_raw());
        let [own, linked, has_link, has_fifo] = ["a", "b", "c", "d"].map(|name| top.path().join(name));
        [&own, &has_link, &has_fifo].iter().for_each(|folder| std::fs::create_dir(folder).expect("made"));
        append(&own, &step(0, None)).expect("written");
        symlink(&own, &linked).and_then(|()| symlink(own.join(NAME), has_link.join(NAME))).expect("linked");
        nix::unistd::mkfifo(&has_fifo.join(NAME), Mode::S_IRWXU).expect("made");
        let tries = [(&own, uid), (&own, uid + 1), (&linked, uid), (&has_link, uid), (&has_fifo, uid)];
        assert_eq!(tries.map(|(folder, uid)| read(folder, uid, &mut 0).len()), [1, 0, 0, 0, 0]);
    }

    #[test]
    fn an_end_stays_and_the_limits_hold() {
        let (mut steps, ended) = (Vec::new(), step(1, Some((5, Exit::Code(3)))));
        let heavy = StepEntry { name: "x".repeat(MOST_BYTES), ..step(2, None) };
        merge(&mut steps, vec![step(1, None), ended.clone(), step(0, None), step(1, None), heavy]);
        assert_eq!(steps, [step(0, None), ended]);
        merge(&mut steps, (0..5000).map(|id| step(id, None)).collect());
        assert_eq!(steps.len(), MOST_STEPS);
    }
}
