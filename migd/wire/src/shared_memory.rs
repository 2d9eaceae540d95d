//! Memory that several processes share, on its way ahead of them. It goes as if it were a process of its own: its
//! addresses are offsets, and a number that no process has stands in place of the PID.

use checkpoint::image::objects::ObjectKey;
use linux::shared_memory;
use nix::fcntl::{FallocateFlags, fallocate};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The first number. The kernel gives no PID above 4,194,304 (`PID_MAX_LIMIT`).
const FIRST: i32 = 1 << 30;

/// Largest number of shared memories that go ahead.
pub const MOST: usize = 64;

/// Pages of ordinary length: 2 to the power of this many bytes.
const PAGE_SHIFT: u8 = 12;

/// The number of the memory at this place.
pub fn number(place: usize) -> i32 {
    FIRST + place as i32
}

/// Whether a number stands for shared memory, and not for a process.
pub fn is_number(number: i32) -> bool {
    (FIRST..FIRST + MOST as i32).contains(&number)
}

/// One memory at the target.
#[derive(Debug)]
pub struct Memory {
    file: File,
    size: u64,
}

impl Memory {
    fn check(&self, offset: u64, length: u64) -> io::Result<()> {
        match offset.checked_add(length).is_some_and(|end| end <= self.size) {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::InvalidData, "pages behind the end of shared memory")),
        }
    }

    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.check(offset, bytes.len() as u64)?;
        self.file.write_all_at(bytes, offset)
    }

    /// Reads what was placed.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.check(offset, bytes.len() as u64)?;
        self.file.read_exact_at(bytes, offset)
    }

    pub fn zero(&self, offset: u64, length: u64) -> io::Result<()> {
        self.check(offset, length)?;
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        Ok(fallocate(&self.file, flags, offset as i64, length as i64)?)
    }

    /// Number of the descriptor behind the memory.
    pub fn descriptor(&self) -> i32 {
        self.file.as_raw_fd()
    }
}

impl AsFd for Memory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

#[derive(Debug)]
struct Came {
    memory: Arc<Memory>,
    /// The name that the image has for the memory, as told with the last look.
    key: ObjectKey,
    /// The memory is a memfd or a deleted file.
    is_file: bool,
    /// The last look has come.
    is_whole: bool,
}

/// All shared memory that has come ahead in a move, by its numbers.
#[derive(Debug, Default)]
pub struct SharedAhead(Mutex<BTreeMap<i32, Came>>);

impl SharedAhead {
    /// Makes a memory of this length, unless it was made before.
    pub fn make(&self, number: i32, size: u64, key: ObjectKey) -> io::Result<Arc<Memory>> {
        let mut all = self.0.lock();
        if let Some(came) = all.get_mut(&number).filter(|came| came.memory.size == size) {
            came.key = key;
            return Ok(Arc::clone(&came.memory));
        }
        let memory = Arc::new(Memory { file: shared_memory::anonymous(size, PAGE_SHIFT)?, size });
        all.insert(number, Came { memory: Arc::clone(&memory), key, is_file: false, is_whole: false });
        Ok(memory)
    }

    /// Takes an empty file as a memory of this length.
    pub fn add_file(&self, number: i32, size: u64, file: File) -> io::Result<Arc<Memory>> {
        file.set_len(size)?;
        let memory = Arc::new(Memory { file, size });
        self.0.lock().insert(
            number,
            Came { memory: Arc::clone(&memory), key: (0, 0), is_file: true, is_whole: false },
        );
        Ok(memory)
    }

    /// Hands over the file that has all contents of an object.
    pub fn take_file(&self, key: ObjectKey) -> io::Result<Option<File>> {
        let mut all = self.0.lock();
        let number = all
            .iter()
            .find(|(_, came)| came.is_file && came.is_whole && came.key == key)
            .map(|(number, _)| *number);
        number.and_then(|number| all.remove(&number)).map(|came| came.memory.file.try_clone()).transpose()
    }

    pub fn get(&self, number: i32) -> Option<Arc<Memory>> {
        self.0.lock().get(&number).map(|came| Arc::clone(&came.memory))
    }

    /// Notes the end of a round. `last`: the round was taken at frozen processes.
    pub fn end_of_round(&self, number: i32, last: bool) {
        self.0.lock().get_mut(&number).into_iter().for_each(|came| came.is_whole = last);
    }

    /// The memory that takes the place of an object, if all of it has come.
    pub fn object(&self, key: ObjectKey) -> Option<Arc<Memory>> {
        let all = self.0.lock();
        all.values().find(|came| came.is_whole && came.key == key).map(|came| Arc::clone(&came.memory))
    }

    /// The memory behind a descriptor.
    pub fn of_descriptor(&self, number: i32) -> Option<Arc<Memory>> {
        let all = self.0.lock();
        all.values().find(|came| came.memory.descriptor() == number).map(|came| Arc::clone(&came.memory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_an_object_when_the_last_look_has_come() {
        let came = SharedAhead::default();
        // Only a privileged user may open such memory.
        let Ok(memory) = came.make(number(0), 0x3000, (0, 0)) else { return };
        memory.write(0x1000, &[5; 8192]).expect("placed");
        assert!(memory.write(0x2000, &[5; 8192]).is_err(), "behind its end");
        memory.zero(0x1000, 4096).expect("placed");
        came.end_of_round(number(0), false);
        assert!(came.object((0, 0)).is_none());
        came.make(number(0), 0x3000, (1, 77)).expect("is known");
        came.end_of_round(number(0), true);
        assert!(came.object((0, 0)).is_none());
        let found = came.object((1, 77)).expect("is whole");
        let mut bytes = [1; 0x3000];
        found.read(0, &mut bytes).expect("reads");
        assert!(
            bytes[..0x2000].iter().all(|&byte| byte == 0) && bytes[0x2000..].iter().all(|&byte| byte == 5)
        );
        assert!(came.of_descriptor(found.descriptor()).is_some() && came.of_descriptor(-1).is_none());
    }

    #[test]
    fn no_process_has_such_a_number() {
        assert!(!is_number(1 << 22) && is_number(number(0)) && is_number(number(MOST - 1)));
        assert!(!is_number(number(MOST)) && !is_number(-1));
    }
}
