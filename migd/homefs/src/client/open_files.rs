//! The files that the kernel has open, by home's handles.

use super::cache::{Cursor, Opener};
use super::local::copies::LocalCopy;
use crate::proto::fuse::fopen;
use crate::proto::{Opened, Version};
use foldhash::HashMap;
use parking_lot::{Mutex, MutexGuard};
use std::sync::{Arc, OnceLock};

pub struct OpenFile {
    pub node: u64,
    pub opened: Opened,
    /// A copy on this host's disk, once a read has looked for one.
    pub copy: OnceLock<Option<LocalCopy>>,
    state: Mutex<FileState>,
}

#[derive(Default)]
pub struct FileState {
    /// For whom the handle may be kept when it is closed. `None`: it may have a lock, or a state of another kind.
    pub opener: Option<Opener>,
    /// The kernel asks for the attributes before a read, and reads its pages.
    pub reads_pages: bool,
    /// Each read and write is a request. The kernel asks for the attributes only to seek to the end.
    pub is_direct: bool,
    /// The open has made the kernel drop its pages, when the file had this version. Its first use shows that this is done.
    pub dropped_pages: Option<Version>,
    /// The whole contents, in the version of the open.
    pub contents: Option<Vec<u8>>,
    /// The list of a folder that is being read.
    pub list: Option<Cursor>,
    /// A write has been made since the last close(2), which then has to ask for its result.
    pub is_written: bool,
    /// The true position after the last append.
    pub append_end: Option<i64>,
    pub is_no_terminal: bool,
}

impl OpenFile {
    pub fn state(&self) -> MutexGuard<'_, FileState> {
        self.state.lock()
    }

    pub fn is_stream(&self) -> bool {
        self.opened.flags & fopen::STREAM != 0
    }
}

#[derive(Default)]
struct Table {
    /// The files, with the numbers of their opens.
    files: HashMap<u64, (Arc<OpenFile>, usize)>,
    /// The handles for whose close(2) the kernel makes a request.
    flushing: foldhash::HashSet<u64>,
}

#[derive(Default)]
pub struct OpenFiles(Mutex<Table>);

impl OpenFiles {
    /// Notes an open. A handle that a job has brought along can have several.
    pub fn add(&self, node: u64, opened: Opened, flushes: bool) -> Arc<OpenFile> {
        let (mut table, handle) = (self.0.lock(), opened.handle);
        table.flushing.extend(flushes.then_some(handle));
        let new = || (Arc::new(OpenFile { node, opened, copy: OnceLock::new(), state: Mutex::default() }), 0);
        let (file, opens) = table.files.entry(handle).or_insert_with(new);
        *opens += 1;
        Arc::clone(file)
    }

    pub fn get(&self, handle: u64) -> Option<Arc<OpenFile>> {
        self.0.lock().files.get(&handle).map(|(file, _)| Arc::clone(file))
    }

    /// Ends an open. Returns the file, and whether that was its last one.
    pub fn remove(&self, handle: u64) -> Option<(Arc<OpenFile>, bool)> {
        let mut table = self.0.lock();
        let (file, opens) = table.files.remove(&handle)?;
        match opens {
            1 => _ = table.flushing.remove(&handle),
            _ => _ = table.files.insert(handle, (Arc::clone(&file), opens - 1)),
        }
        Some((file, opens == 1))
    }

    /// Has home close each of the files when the kernel does.
    pub fn keep_none(&self) {
        let all: Vec<_> = self.0.lock().files.values().map(|(file, _)| Arc::clone(file)).collect();
        all.iter().for_each(|file| file.state().opener = None);
    }

    pub fn any_flushes(&self) -> bool {
        !self.0.lock().flushing.is_empty()
    }
}
