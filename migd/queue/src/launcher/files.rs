//! The files that a launcher keeps for a run: its temporary folder, the copy of its script, and its image.
//!
//! An image is made and restored by `migckpt` with the rights of its user, in a folder that only its working directory leads to.

use super::group::Group;
use super::spawn::{Child, Plan, Stream};
use crate::link::Owner;
use nix::fcntl::OFlag;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long an image stays that nobody resumes.
const KEPT_FOR: Duration = Duration::from_hours(720);
/// The most bytes of `migckpt`'s reasons that are passed on.
const MOST_TOLD: u64 = 1000;

/// The temporary files of a run. Its first process makes them.
#[derive(Debug, Clone)]
pub struct Scratch {
    /// Its `$TMPDIR`.
    pub folder: PathBuf,
}

/// Removes a folder with all that is in it. That may take long, and needs nobody to wait for it.
fn remove_tree(path: &Path) {
    let words =
        ["rm", "-rf", "--one-file-system", "--"].map(OsStr::new).into_iter().chain([path.as_os_str()]);
    match Plan::of(&Owner::default(), words, "/".as_ref()).spawn() {
        Ok(mut child) => drop(tokio::task::spawn_local(async move { child.wait().await })),
        Err(error) => tracing::warn!(%error, ?path, "temporary files stay"),
    }
}

/// The beginning of the path of each run's temporary files.
pub fn scratch_prefix() -> PathBuf {
    std::env::temp_dir().join("mosq-")
}

impl Scratch {
    pub fn new(number: u64) -> Scratch {
        let mut folder = scratch_prefix().into_os_string();
        folder.push(format!("{number}-{:016x}", rand::random::<u64>()));
        Scratch { folder: folder.into() }
    }

    pub fn script(&self) -> PathBuf {
        self.folder.with_extension("script")
    }

    pub fn host_file(&self) -> PathBuf {
        self.folder.with_extension("hosts")
    }

    /// All that the run may have.
    pub fn paths(&self) -> [PathBuf; 3] {
        [self.folder.clone(), self.script(), self.host_file()]
    }

    /// Makes the folder for a run that has no first process.
    pub fn make(&self, owner: &Owner) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(&self.folder)?;
        std::os::unix::fs::lchown(&self.folder, Some(owner.uid), Some(owner.gid))
    }

    pub fn remove(&self) {
        let _ = [self.script(), self.host_file()].map(fs::remove_file);
        if fs::remove_dir(&self.folder).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            remove_tree(&self.folder);
        }
    }
}

/// The images of tasks, in folders by their numbers. Beside each lies a link to the task's scratch.
pub struct Images(pub PathBuf);

impl Images {
    fn folder(&self, number: u64) -> PathBuf {
        self.0.join(number.to_string())
    }

    /// The scratch of a task that was saved.
    pub fn scratch(&self, number: u64) -> io::Result<Scratch> {
        fs::read_link(self.folder(number).with_extension("scratch")).map(|folder| Scratch { folder })
    }

    /// Starts `migckpt` in a task's folder.
    fn migckpt(
        &self,
        number: u64,
        owner: &Owner,
        group: Option<&Group>,
        arguments: &[impl AsRef<OsStr>],
    ) -> io::Result<Child> {
        let program = api::beside("migckpt");
        let words = [program.as_os_str()].into_iter().chain(arguments.iter().map(OsStr::new));
        let said = Stream::File(
            format!("{}.said", arguments[0].as_ref().display()).into(),
            OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_TRUNC,
        );
        let streams = [Stream::Null, Stream::Null, said];
        Plan { group, is_folder_closed: true, streams, ..Plan::of(owner, words, &self.folder(number)) }
            .spawn()
    }

    /// What a verb of `migckpt` has said, on one line.
    fn said(&self, number: u64, verb: &str) -> String {
        let mut bytes = Vec::new();
        let mut options = fs::File::options();
        let file = options
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(self.folder(number).join(format!("{verb}.said")));
        let _ = file.and_then(|file| file.take(MOST_TOLD).read_to_end(&mut bytes));
        let text = String::from_utf8_lossy(&bytes);
        text.split("next:").next().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// The free bytes of the disk, and those that the node needs: its last tenth, or the last 10 GiB of a large one.
    fn room(&self) -> (u64, u64) {
        let disk = self.0.ancestors().find_map(|folder| nix::sys::statvfs::statvfs(folder).ok());
        let [free, all] = disk.map_or([0; 2], |disk| {
            [disk.blocks_available(), disk.blocks()].map(|blocks| blocks * disk.fragment_size())
        });
        (free, (all / 10).min(10 << 30))
    }

    /// Fails if an image of so many bytes would take what the node needs.
    pub fn check_room(&self, bytes: u64) -> Result<(), String> {
        let (free, needed) = self.room();
        match free.saturating_sub(bytes) > needed {
            true => Ok(()),
            false => Err(format!("{} has only {} left", self.0.display(), api::quantity::bytes(free))),
        }
    }

    /// Saves a process with its descendants, and ends them. After an error they run on.
    pub async fn save(&self, number: u64, owner: &Owner, scratch: &Scratch, pid: i32) -> Result<(), String> {
        let folder = self.folder(number);
        let begin = || {
            if !folder.exists() {
                DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
                std::os::unix::fs::lchown(&folder, Some(owner.uid), Some(owner.gid))?;
                std::os::unix::fs::symlink(&scratch.folder, folder.with_extension("scratch"))?;
            }
            self.migckpt(
                number,
                owner,
                None,
                &["dump", &pid.to_string(), "--tree", "--replace", "--to", "image"],
            )
        };
        let end = begin().map_err(|error| format!("{}: {error}", folder.display()))?.wait().await;
        if end.exit.status() != 0 {
            return Err(end.failure.unwrap_or_else(|| self.said(number, "dump")));
        }
        if !self.keep_scratch(number, owner, scratch).await {
            let why = self.said(number, "keep-scratch");
            tracing::warn!(number, why, "a saved task needs its temporary files to stay");
        }
        Ok(())
    }

    /// Adds a copy of the scratch to an image, as the node may empty `/tmp` before the task goes on. Returns whether that has worked.
    async fn keep_scratch(&self, number: u64, owner: &Owner, scratch: &Scratch) -> bool {
        let ((free, needed), paths) = (self.room(), scratch.paths());
        let most = free.saturating_sub(needed).to_string();
        let words = ["keep-scratch", "image", &most].map(OsStr::new).into_iter();
        let words = Vec::from_iter(words.chain(paths.iter().map(|path| path.as_os_str())));
        let Ok(mut child) = self.migckpt(number, owner, None, &words) else { return false };
        child.wait().await.exit.status() == 0
    }

    /// Starts the process that restores a task, and has its exit status.
    pub fn restore(&self, number: u64, owner: &Owner, group: &Group) -> io::Result<Child> {
        self.migckpt(number, owner, Some(group), &["restore", "--own-pids-if-taken", "--own-groups", "image"])
    }

    /// Why a task has not gone on from its image, if it has not.
    pub fn refusal(&self, number: u64) -> Option<String> {
        (!self.folder(number).join("image/restored").exists()).then(|| self.said(number, "restore"))
    }

    /// Removes a task's image and its scratch.
    pub fn remove(&self, number: u64) {
        let folder = self.folder(number);
        if let Ok(scratch) = self.scratch(number) {
            scratch.remove();
            let _ = fs::remove_file(folder.with_extension("scratch"));
        }
        // The task may be saved again before the removal is over.
        let aside = folder.with_extension(format!("{:x}", rand::random::<u64>()));
        if fs::rename(&folder, &aside).is_ok() {
            remove_tree(&aside);
        }
    }

    /// Removes the images that are too old, unless their tasks run.
    pub fn expire(&self, runs: impl Fn(u64) -> bool) {
        let is_old = |entry: &fs::DirEntry| {
            let saved = entry.path().join("dump.said").symlink_metadata().and_then(|found| found.modified());
            saved.is_ok_and(|saved| saved.elapsed().is_ok_and(|age| age > KEPT_FOR))
        };
        let old = fs::read_dir(&self.0).into_iter().flatten().flatten().filter(is_old);
        old.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(|number| !runs(*number))
            .for_each(|number| self.remove(number));
    }
}
