//! The checkpoints of one subtree in a folder.
//!
//! ```text
//! 000001.part   all memory
//! 000002.part   what has changed since
//! 000002.files  copies of files as they were then ([`super::copies`])
//! 000002.scratch  the job's own temporary files ([`super::scratch`])
//! 000002.json   the manifest of checkpoint 2: its figures, and its parts with their lengths and checksums
//! …-7.journal   changes of files since the checkpoint that names it ([`super::journal`])
//! ```
//!
//! A file gets its name when it is on the disk, and a manifest after its parts. So each manifest stands for a whole
//! checkpoint, whenever a machine stops. Everything is done with the caller's rights.

use super::copies::Copies;
use super::disk::{create, make_folder, open_plain, parse_name};
use super::scratch;
use crate::image::streams::Input;
use linux::file_lock;
use nix::fcntl::{PosixFadviseAdvice::POSIX_FADV_DONTNEED, posix_fadvise};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FORMAT: u32 = 1;
/// The name of a file that is being written.
const DRAFT: &str = ".draft";
/// The ending of the copy of a scratch.
pub const SCRATCH: &str = "scratch";
/// Longest manifest that is read, bytes.
const LONGEST: u64 = 1 << 20;
/// A chain begins anew when it has so many parts, or when the later ones have so many times the bytes of the first.
const MOST_PARTS: usize = 64;
const MOST_GROWTH: u64 = 2;
/// Bytes of a part that stay in the page cache. A large part would push out the files with which the node's programs work.
const MOST_CACHED: u64 = 64 << 20;
/// Further bytes go to the disk in steps of this size.
const WRITTEN_AT_ONCE: u64 = 16 << 20;

/// The description of a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// Version of the manifest.
    pub format: u32,
    /// The checkpoint's number in its folder, from 1.
    pub number: u64,
    /// When the processes were frozen: Unix time, ms.
    pub unix_ms: u64,
    /// The job's name.
    pub job: String,
    /// PID of the first process.
    pub pid: i32,
    /// Number of processes.
    pub processes: u32,
    /// The node where they ran.
    pub node: String,
    /// How long they stood, µs.
    pub freeze_us: u64,
    /// The parts, oldest first.
    pub parts: Vec<PartEntry>,
    /// The name of the journal that begins with it, if the processes were away.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub journal: String,
    /// The name of the journal at home that begins with it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub home_journal: String,
    /// How far the job had read the pipe at its standard input.
    #[serde(skip_serializing_if = "Input::is_untouched")]
    pub input: Input,
    /// It has come by way of a bucket, whose copy of the journal may be some seconds behind.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
    /// The job's own temporary folder, if the checkpoint has a copy of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scratch: Option<PathBuf>,
}

impl Manifest {
    /// The name of its file.
    pub fn name(&self) -> String {
        format!("{:06}.json", self.number)
    }

    /// The name of the copy of the job's scratch, if there is one.
    pub fn scratch_name(&self) -> Option<String> {
        self.scratch.as_ref().map(|_| format!("{:06}.{SCRATCH}", self.number))
    }
}

/// A part, as a manifest names it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartEntry {
    /// Number of the checkpoint that has made it.
    pub number: u64,
    /// The part's length.
    pub bytes: u64,
    /// The part's checksum, in hexadecimal.
    pub blake3: String,
}

impl PartEntry {
    /// The name of its file.
    pub fn name(&self) -> String {
        format!("{:06}.part", self.number)
    }
}

/// A checkpoint on the disk.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    /// The folder of its series.
    pub folder: PathBuf,
    /// The checkpoint's description.
    pub manifest: Manifest,
}

impl Checkpoint {
    /// Reads a manifest.
    pub fn at(path: &Path) -> io::Result<Checkpoint> {
        let mut text = Vec::new();
        open_plain(path)?.take(LONGEST).read_to_end(&mut text)?;
        let manifest: Manifest = serde_json::from_slice(&text)
            .map_err(|error| io::Error::other(format!("its manifest is damaged: {error}")))?;
        if manifest.format != FORMAT {
            let why = format!("it has format {}; this program reads format {FORMAT}", manifest.format);
            return Err(io::Error::other(why));
        }
        Ok(Checkpoint { folder: folder_of(path).into(), manifest })
    }

    /// The path of its manifest, by which users name it.
    pub fn path(&self) -> PathBuf {
        self.folder.join(self.manifest.name())
    }

    /// Opens its parts.
    pub fn open(&self) -> io::Result<Chain> {
        let open = |entry: &PartEntry| match open_plain(&self.folder.join(entry.name())) {
            Ok(file) => Ok((entry.clone(), Arc::new(file))),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", entry.name()))),
        };
        self.manifest.parts.iter().map(open).collect::<io::Result<_>>().map(Chain)
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The open parts of a checkpoint, oldest first.
#[derive(Debug, Clone, Default)]
pub struct Chain(pub Vec<(PartEntry, Arc<File>)>);

impl Chain {
    /// Whether a further part should be added to these in their folder. Otherwise the next one must be whole.
    pub fn may_grow(&self, folder: &Path) -> bool {
        let Some(((first, _), later)) = self.0.split_first() else { return false };
        let is_there = |entry: &PartEntry| {
            fs::metadata(folder.join(entry.name())).is_ok_and(|found| found.len() == entry.bytes)
        };
        self.0.len() < MOST_PARTS
            && later.iter().map(|(entry, _)| entry.bytes).sum::<u64>() < MOST_GROWTH * first.bytes
            && self.0.iter().all(|(entry, _)| is_there(entry))
    }
}

/// The name of the folder for the checkpoints of a process. Several homes may use one place, and PIDs come again.
pub fn series_name(job: &str, home: &str, pid: i32, start_time: u64) -> String {
    // A name has at most 255 bytes.
    let begin = |text: &str| {
        String::from_iter(text.char_indices().take_while(|(at, _)| *at < 96).map(|(_, letter)| letter))
    };
    format!("{}-{}-{pid}-{start_time}", begin(job), begin(home))
}

/// The name of that folder in `place`, if it has a checkpoint.
pub fn series_of(place: &Path, pid: i32, start_time: u64) -> Option<String> {
    let end = format!("-{pid}-{start_time}");
    let mut names =
        fs::read_dir(place).ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.find(|name| {
        name.ends_with(&end) && numbered(&place.join(name), "json").is_ok_and(|all| !all.is_empty())
    })
}

/// The number of a manifest (`json`) or a part (`part`), by its name.
pub fn number_of(path: &Path, extension: &str) -> Option<u64> {
    let stem = path.file_stem()?.to_str().filter(|stem| stem.len() >= 6)?;
    stem.parse().ok().filter(|_| path.extension().is_some_and(|found| found == extension))
}

/// The files of one kind in a folder with their numbers, oldest first.
fn numbered(folder: &Path, extension: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let paths = fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    let mut found: Vec<_> = paths.filter_map(|path| Some((number_of(&path, extension)?, path))).collect();
    found.sort();
    Ok(found)
}

/// The manifests at a path, by series and oldest first: one manifest, those of a series, or those of all series in a folder.
pub fn manifests(path: &Path) -> io::Result<Vec<Vec<PathBuf>>> {
    if !fs::metadata(path)?.is_dir() {
        return Ok(number_of(path, "json").map(|_| vec![path.to_path_buf()]).into_iter().collect());
    }
    let of = |folder: &Path| {
        let found = numbered(folder, "json").unwrap_or_default();
        (!found.is_empty()).then(|| found.into_iter().map(|(_, path)| path).collect::<Vec<_>>())
    };
    let mut below: Vec<PathBuf> = fs::read_dir(path)?.flatten().map(|entry| entry.path()).collect();
    below.sort();
    Ok(of(path).into_iter().chain(below.iter().filter_map(|folder| of(folder))).collect())
}

/// Removes a checkpoint, and those of its parts that no other one needs. The last one takes its folder along.
pub fn remove(manifest: &Path) -> io::Result<()> {
    let (folder, removed) = (folder_of(manifest), Checkpoint::at(manifest).ok().map(|one| one.manifest));
    fs::remove_file(manifest)?;
    remove_beside(manifest)?;
    let others: io::Result<Vec<Checkpoint>> =
        numbered(folder, "json")?.iter().map(|(_, path)| Checkpoint::at(path)).collect();
    // A manifest that cannot be read may need any part.
    let Ok(others) = others else { return Ok(()) };
    let is_needed =
        |number: u64| others.iter().flat_map(|other| &other.manifest.parts).any(|part| part.number == number);
    // A newer part may be waiting for its manifest. The last checkpoint takes it along if its writer has died.
    let is_forsaken = |part: &Path| {
        others.is_empty()
            && open_plain(part).is_ok_and(|file| file_lock::whole(file.as_fd(), libc::LOCK_SH).is_ok())
    };
    let newest =
        removed.as_ref().and_then(|one| Some(one.parts.last()?.number)).or(number_of(manifest, "json"));
    for (number, path) in numbered(folder, "part")? {
        if !is_needed(number) && (Some(number) <= newest || is_forsaken(&path)) {
            if others.is_empty() {
                remove_beside(&path)?;
            }
            fs::remove_file(path)?;
        }
    }
    // A generation ends before the manifest of the next checkpoint is written.
    let oldest = others.first().map(|oldest| fs::metadata(oldest.path())?.modified()).transpose()?;
    remove_journals(folder, |entry| {
        let names = |other: &Checkpoint| {
            [&other.manifest.journal, &other.manifest.home_journal]
                .iter()
                .any(|name| entry.file_name() == name.as_str())
        };
        let written = entry.metadata().and_then(|found| found.modified()).ok();
        oldest.is_none() || written < oldest && !others.iter().any(names)
    });
    if others.is_empty() {
        // Other files stay, and their folder with them.
        remove_draft(folder);
    }
    Ok(())
}

/// Removes the copies of files that have the number of this manifest or part.
fn remove_beside(path: &Path) -> io::Result<()> {
    let _ = fs::remove_file(path.with_extension(SCRATCH));
    Copies::of(path).remove()
}

/// Removes all but the newest `keep` checkpoints of a series.
pub fn prune(folder: &Path, keep: usize) -> io::Result<()> {
    let all = numbered(folder, "json")?;
    all[..all.len().saturating_sub(keep.max(1))].iter().try_for_each(|(_, path)| remove(path))
}

/// A part that is being written. Nothing is left of it unless it is committed.
pub struct Draft {
    folder: PathBuf,
    file: File,
    hasher: blake3::Hasher,
}

impl Draft {
    /// Begins a part, and makes the folder if need be. Only one draft may be in a folder at a time.
    pub fn begin(folder: &Path) -> io::Result<Draft> {
        make_folder(folder)?;
        Copies::of_draft(folder).remove()?;
        let _ = fs::remove_file(folder.join(scratch::DRAFT));
        let file = create(&folder.join(DRAFT))?;
        // The lock tells that the part's writer lives. Some file systems have none.
        let _ = file_lock::whole(file.as_fd(), libc::LOCK_EX);
        Ok(Draft { folder: folder.into(), file, hasher: blake3::Hasher::new() })
    }

    /// Makes a checkpoint of this part and the `earlier` ones. Gives it with all its parts.
    pub fn commit(self, manifest: Manifest, earlier: &Chain) -> io::Result<(Checkpoint, Chain)> {
        let (folder, draft) = (&self.folder, self.folder.join(DRAFT));
        let numbers = [numbered(folder, "part")?, numbered(folder, "json")?].concat();
        let number = numbers.iter().map(|(number, _)| *number).max().unwrap_or(0).saturating_add(1);
        let blake3 = self.hasher.finalize().to_hex().to_string();
        let entry = PartEntry { number, bytes: self.hasher.count(), blake3 };
        self.file.sync_all()?;
        let part = folder.join(entry.name());
        fs::rename(&draft, &part)?;
        let mut chain = earlier.clone();
        chain.0.push((entry, Arc::new(self.file.try_clone()?)));
        let parts = chain.0.iter().map(|(entry, _)| entry.clone()).collect();
        let copy = folder.join(scratch::DRAFT);
        let scratch = manifest.scratch.filter(|_| copy.exists());
        let manifest = Manifest { format: FORMAT, number, parts, scratch, ..manifest };
        let checkpoint = Checkpoint { folder: folder.clone(), manifest };
        let copies = Copies::of(&checkpoint.path());
        let write_manifest = || {
            Copies::of_draft(folder).commit(&copies)?;
            if let Some(name) = checkpoint.manifest.scratch_name() {
                File::open(&copy)?.sync_all().and_then(|()| fs::rename(&copy, folder.join(name)))?;
            }
            let mut file = create(&draft)?;
            file.write_all(&serde_json::to_vec_pretty(&checkpoint.manifest)?)?;
            file.sync_all()?;
            let names = File::open(folder)?;
            names.sync_all()?;
            fs::rename(&draft, checkpoint.path()).map(|()| names)
        };
        let names = write_manifest().inspect_err(|_| drop((fs::remove_file(&part), remove_beside(&part))))?;
        names.sync_all()?;
        Ok((checkpoint, chain))
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        let before = self.hasher.count();
        let steps = self.hasher.update(&bytes[..written]).count() / WRITTEN_AT_ONCE;
        if steps > before / WRITTEN_AT_ONCE && before > MOST_CACHED {
            // This begins to write dirty pages, and drops those that are written by now. It is only advice.
            let length = (steps * WRITTEN_AT_ONCE - MOST_CACHED) as i64;
            let _ = posix_fadvise(&self.file, MOST_CACHED as i64, length, POSIX_FADV_DONTNEED);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // A committed draft has another name, and its folder is not empty.
        remove_draft(&self.folder);
    }
}

/// Removes a draft if there is one, and its folder if that is empty then.
fn remove_draft(folder: &Path) {
    let _ = [DRAFT, scratch::DRAFT].map(|name| fs::remove_file(folder.join(name)));
    let _ = Copies::of_draft(folder).remove();
    let _ = fs::remove_dir(folder);
}

/// Removes the generations of journals in a folder that `is_meant` chooses, unless their writers live.
pub fn remove_journals(folder: &Path, is_meant: impl Fn(&fs::DirEntry) -> bool) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let is_left = || {
            let file = open_plain(&entry.path());
            file.is_ok_and(|file| file_lock::whole(file.as_fd(), libc::LOCK_SH) != Err(nix::Error::EAGAIN))
        };
        if entry.file_name().to_str().and_then(parse_name).is_some() && is_meant(&entry) && is_left() {
            // A file that stays is removed with the last checkpoint.
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_without_a_manifest_goes_with_the_last_checkpoint_unless_its_writer_lives() {
        for lives in [false, true] {
            let place = tempfile::tempdir().expect("a folder");
            let folder = place.path().join("job");
            let commit = || Draft::begin(&folder)?.commit(Manifest::default(), &Chain::default());
            let [(first, _), (second, parts)] = [(); 2].map(|()| commit().expect("committed"));
            fs::remove_file(second.path())
                .and_then(|()| fs::create_dir(folder.join("000002.files")))
                .expect("done");
            // A child that another test starts may have the descriptor for a moment.
            let unlock =
                |(_, part): &(_, Arc<File>)| file_lock::whole(part.as_fd(), libc::LOCK_UN).expect("unlocked");
            parts.0.iter().filter(|_| !lives).for_each(unlock);
            remove(&first.path()).expect("removed");
            assert_eq!((folder.join("000002.part").exists(), folder.exists()), (lives, lives));
        }
    }
}
