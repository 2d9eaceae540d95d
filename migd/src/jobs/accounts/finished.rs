//! The jobs that have ended in the last week: one JSON object a line, in a few files of the state directory.
//!
//! Each file is named by the time of its first line, and takes the lines of one day at most. So old jobs are removed by
//! removing files, and the daemon holds none of them in memory.

use crate::node::unix_ms;
use api::jobs::JobInfo;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

const FOLDER: &str = "finished";
const DAY_MS: u64 = 86_400_000;
/// How long a job is kept after its end.
const KEPT_MS: u64 = 7 * DAY_MS;
/// The limit of one file, bytes: some 10,000 jobs.
const MAX_FILE: u64 = 4 << 20;
/// The most files. A node with more jobs in a week forgets the oldest sooner.
const MAX_FILES: usize = 16;

/// The files of finished jobs.
#[derive(Debug)]
pub struct Finished {
    /// The folder, for [`read`].
    pub folder: PathBuf,
}

impl Finished {
    /// Continues the files in the state directory.
    pub fn open(state_dir: &Path) -> Finished {
        let finished = Finished { folder: state_dir.join(FOLDER) };
        finished.prune(unix_ms());
        finished
    }

    /// Adds a job. If the disk is full, only this list suffers.
    pub fn add(&self, job: &JobInfo) {
        if let Err(error) = self.append(job) {
            tracing::warn!(%error, folder = %self.folder.display(), "a finished job could not be written");
        }
    }

    fn append(&self, job: &JobInfo) -> io::Result<()> {
        let now_ms = job.ended_unix_ms;
        let has_room = |(begun_ms, path): &(u64, PathBuf)| {
            now_ms < begun_ms + DAY_MS && path.metadata().is_ok_and(|file| file.len() < MAX_FILE)
        };
        let path = match files(&self.folder).pop().filter(has_room) {
            Some((_, path)) => path,
            None => {
                fs::create_dir_all(&self.folder)?;
                self.prune(now_ms);
                self.folder.join(format!("{now_ms}.jsonl"))
            }
        };
        // The line break comes first, so that a line that was cut short spoils no other.
        let mut line = vec![b'\n'];
        serde_json::to_writer(&mut line, job)?;
        File::options().create(true).append(true).open(path)?.write_all(&line)
    }

    fn prune(&self, now_ms: u64) {
        for (newer, (begun_ms, path)) in files(&self.folder).into_iter().rev().enumerate() {
            if newer >= MAX_FILES || begun_ms + DAY_MS + KEPT_MS < now_ms {
                // A file that stays is tried again the next time.
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// The files with the times of their first lines, oldest first.
fn files(folder: &Path) -> Vec<(u64, PathBuf)> {
    let begun =
        |path: PathBuf| Some((path.file_name()?.to_str()?.strip_suffix(".jsonl")?.parse().ok()?, path));
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files: Vec<(u64, PathBuf)> = entries.filter_map(|entry| begun(entry.path())).collect();
    files.sort();
    files
}

/// The jobs of the last week, oldest first. Lines that are not readable are skipped.
pub fn read(folder: &Path) -> impl Iterator<Item = JobInfo> + use<> {
    let since_ms = unix_ms().saturating_sub(KEPT_MS);
    let files = files(folder).into_iter().filter_map(|(_, path)| File::open(path).ok());
    let lines = files.flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));
    let jobs = lines.filter_map(|line| serde_json::from_slice::<JobInfo>(&line).ok());
    jobs.filter(move |job| job.ended_unix_ms >= since_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_kept_for_a_week() {
        let state = tempfile::tempdir().expect("a folder");
        let finished = Finished::open(state.path());
        let now_ms = unix_ms();
        for id in (0..12).rev() {
            let ended_unix_ms = now_ms - id * (DAY_MS + 1000);
            finished.add(&JobInfo { id, ended_unix_ms, ..JobInfo::default() });
        }
        let (_, newest) = files(&finished.folder).pop().expect("a file");
        File::options()
            .append(true)
            .open(newest)
            .and_then(|mut file| file.write_all(b"\n{\"id\": 3"))
            .expect("torn");
        finished.add(&JobInfo { id: 99, ended_unix_ms: now_ms, ..JobInfo::default() });
        let ids: Vec<u64> = read(&Finished::open(state.path()).folder).map(|job| job.id).collect();
        assert_eq!(ids, [6, 5, 4, 3, 2, 1, 0, 99]);
        assert_eq!(files(&finished.folder).len(), 8);
    }
}
