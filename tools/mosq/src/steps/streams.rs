//! Where the output of ranks goes, and how their input is dealt out.

use super::events::Event;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

/// The most bytes that are read at once, and of a line that is kept whole.
pub const CHUNK: usize = 64 << 10;

/// A file or stream to which ranks write. The lock keeps their lines whole.
pub type Outlet = Arc<Mutex<File>>;

/// A descriptor of our own for one of the command's streams.
pub fn own(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

/// The files of a step. Each is emptied once, however many ranks write to it.
#[derive(Default)]
pub struct Files(HashMap<PathBuf, Outlet>);

impl Files {
    pub fn open(&mut self, path: PathBuf, append: bool) -> io::Result<Outlet> {
        if let Some(outlet) = self.0.get(&path) {
            return Ok(outlet.clone());
        }
        let flags = if append { 0 } else { nix::libc::O_TRUNC };
        let mut options = File::options();
        std::os::unix::fs::OpenOptionsExt::custom_flags(options.append(true).create(true), flags);
        let file =
            options.open(&path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
        Ok(self.0.entry(path).or_insert(Arc::new(file.into())).clone())
    }
}

/// One stream of one rank. What is left of its last line is written when it is dropped.
pub struct Sink {
    pub outlet: Outlet,
    label: String,
    is_by_line: bool,
    pending: Vec<u8>,
    /// The last byte that was written was no newline.
    is_in_line: bool,
    /// Absent: the outlet has failed.
    events: Option<Sender<Event>>,
}

impl Sink {
    pub fn new(outlet: Outlet, label: String, is_by_line: bool, events: Sender<Event>) -> Sink {
        Sink { outlet, label, is_by_line, pending: Vec::new(), is_in_line: false, events: Some(events) }
    }

    /// Whether a rank can write to the outlet itself.
    pub fn is_plain(&self) -> bool {
        self.label.is_empty()
    }

    pub fn take(&mut self, bytes: &[u8]) {
        self.pending.extend(bytes);
        let lines = self.pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let keeps_rest = self.is_by_line && self.pending.len() - lines < CHUNK;
        self.write(if keeps_rest { lines } else { self.pending.len() });
    }

    fn write(&mut self, length: usize) {
        let mut text = Vec::with_capacity(length);
        for line in self.pending.drain(..length).as_slice().split_inclusive(|byte| *byte == b'\n') {
            text.extend(if self.is_in_line { "" } else { &self.label }.as_bytes());
            text.extend(line);
            self.is_in_line = !line.ends_with(b"\n");
        }
        let Some(events) = &self.events else { return };
        if let Err(error) = self.outlet.lock().write_all(&text) {
            if error.kind() != io::ErrorKind::BrokenPipe {
                crate::stop::tell(format!("the output of a rank cannot be written: {error}"));
            }
            // The ranks end as they would if they had written there themselves.
            let _ = events.send(Event::Signal { number: nix::libc::SIGPIPE, is_from_terminal: false });
            self.events = None;
        }
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        // The next label must begin a line.
        if !self.is_plain() && (self.is_in_line || !self.pending.is_empty()) {
            self.pending.push(b'\n');
        }
        self.write(self.pending.len());
    }
}

/// The input of a rank, which ends when this is dropped.
pub type Feed = Box<dyn Write + Send>;

/// Copies a source to the inputs of ranks, on a thread, until none takes more.
pub fn pump(mut source: File, mut feeds: Vec<Feed>) {
    if feeds.is_empty() {
        return;
    }
    std::thread::spawn(move || {
        let mut chunk = vec![0; CHUNK];
        while !feeds.is_empty() {
            // Reading the terminal in the background would stop the command.
            while super::terminal::is_in_background(&source) {
                std::thread::sleep(Duration::from_millis(200));
            }
            match source.read(&mut chunk) {
                Ok(length @ 1..) => feeds.retain_mut(|feed| feed.write_all(&chunk[..length]).is_ok()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => break,
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn lines_stay_whole_however_they_arrive(chunks in prop::collection::vec((0..2usize, "[ab\n]{0,5}"), 0..20)) {
            let folder = tempfile::tempdir().expect("a folder");
            let (path, mut files, events) = (folder.path().join("out"), Files::default(), std::sync::mpsc::channel().0);
            let mut sink = |rank| Sink::new(files.open(path.clone(), false).expect("opened"), format!("{rank}: "), true, events.clone());
            let mut sinks = [sink(0), sink(1)];
            chunks.iter().for_each(|(rank, chunk)| sinks[*rank].take(chunk.as_bytes()));
            drop(sinks);
            let written = std::fs::read_to_string(&path).expect("read");
            for (rank, label) in ["0: ", "1: "].into_iter().enumerate() {
                let said = String::from_iter(chunks.iter().filter(|chunk| chunk.0 == rank).map(|chunk| chunk.1.as_str()));
                prop_assert!(written.lines().filter_map(|line| line.strip_prefix(label)).eq(said.lines()));
            }
        }
    }
}
