//! The file systems on which home's files lie, and how their inode numbers are kept apart.
//!
//! The host's kernel sees one file system where home may have many mounts, so inode numbers of other devices than the
//! root's are shifted apart, and so are those that a server gives twice. A guest that asks is told home's own numbers
//! ([`Stat`]). The shifted ones are seen in `/proc/PID/maps` only.

pub mod times;

use crate::proto::fuse::{Answer, errno_of};
use crate::proto::{INODE_BITS, Stat};
use parking_lot::Mutex;
use std::hash::BuildHasher;
use std::io::BufRead;
use std::os::fd::BorrowedFd;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use linux::as_user::UserIds;
use linux::statx::{self, Statx};
use nix::errno::Errno;

/// `STATX_MNT_ID_UNIQUE` (Linux 6.8): a mount number that is never used again.
const MNT_ID_UNIQUE: u32 = 0x4000;
/// The first of the numbers by which inode numbers of servers are shifted, and their count.
const SERVED: u64 = 1 << 14;
/// Most mounts that are remembered. Beyond them the table starts anew; inode numbers stay as they are (see `indexes`).
const MAX_MOUNTS: usize = 4096;

/// How a file system's times show changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Times {
    /// A change after a look at the times gets another time, however soon it comes (`FS_MGTIME`, since Linux 6.13). The first store
    /// through a mapping counts as one (`page_mkwrite`).
    Fine,
    /// The same, if the kernel's clock has ticked.
    Ticking,
    /// The same, after some seconds.
    Coarse,
    /// The times are those of an overlay's layer, where a mapping may write that the overlay does not know.
    Layered,
    /// A store through a mapping may never show.
    #[default]
    Blind,
}

/// The storage of a file system's files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Backing {
    /// This kernel, and inotify(7) tells of all changes.
    Watched,
    /// This kernel, with names that ignore case or have aliases.
    Unwatched,
    /// The layers of an overlay, which may lie on anything.
    Layers,
    /// A program of FUSE.
    Program,
    /// Another machine.
    Server,
}

/// The file systems whose files have a true size, so that a host may keep their pages. All others (procfs, sysfs, control groups,
/// whatever is unknown) are read without a cache.
const CACHEABLE: &[(i64, Backing, Times)] = &[
    (0xef53, Backing::Watched, Times::Fine),          // ext2, ext3, ext4
    (0x5846_5342, Backing::Watched, Times::Fine),     // xfs
    (0x9123_683e, Backing::Watched, Times::Fine),     // btrfs
    (0xf2f5_2010, Backing::Watched, Times::Ticking),  // f2fs
    (0x7371_7368, Backing::Watched, Times::Ticking),  // squashfs
    (0xe0f5_e1e2, Backing::Watched, Times::Ticking),  // erofs
    (0x0102_1994, Backing::Watched, Times::Blind),    // tmpfs
    (0x8584_58f6, Backing::Watched, Times::Blind),    // ramfs
    (0x2fc1_2fc1, Backing::Watched, Times::Blind),    // zfs
    (0xca45_1a4e, Backing::Watched, Times::Blind),    // bcachefs
    (0x794c_7630, Backing::Layers, Times::Layered),   // overlayfs
    (0x9660, Backing::Unwatched, Times::Ticking),     // iso9660
    (0x1501_3346, Backing::Unwatched, Times::Coarse), // udf
    (0x4d44, Backing::Unwatched, Times::Coarse),      // vfat
    (0x2011_bab0, Backing::Unwatched, Times::Coarse), // exfat
    (0x7366_746e, Backing::Unwatched, Times::Coarse), // ntfs3
    (0x3153_464a, Backing::Unwatched, Times::Coarse), // jfs
    (0x3434, Backing::Unwatched, Times::Coarse),      // nilfs
    (0x6573_5546, Backing::Program, Times::Coarse),   // fuse, virtiofs
    (0x6969, Backing::Server, Times::Coarse),         // nfs
    (0xff53_4d42, Backing::Server, Times::Coarse),    // cifs
    (0xfe53_4d42, Backing::Server, Times::Coarse),    // smb2
    (0x0102_1997, Backing::Server, Times::Coarse),    // 9p
    (0x00c3_6400, Backing::Server, Times::Coarse),    // ceph
    (0x4750_4653, Backing::Server, Times::Coarse),    // gpfs
    (0x0bd0_0bd0, Backing::Server, Times::Coarse),    // lustre
];

/// The upper half of the inode numbers of `.zfs` and of the folders in it (`ZFSCTL_INO_ROOT`), where snapshots come and go without an event.
const OF_SNAPSHOTS: u64 = 0xffff;

/// A file system, as far as serving its files goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Device {
    /// The file system's number, by which its inode numbers are shifted; 0 for the root's.
    index: u16,
    /// The host may cache pages of its open files.
    pub cached: bool,
    pub times: Times,
    /// This kernel can tell whether a file is open for writing.
    pub knows_writers: bool,
    /// The file system is a client of NFS.
    pub is_nfs: bool,
    /// The file system is a dataset of ZFS.
    pub is_zfs: bool,
    /// No other machine changes the files, so inotify(7) tells of every change.
    pub changes_only_here: bool,
    /// Attributes of the files are known without asking a server.
    pub local: bool,
    /// The file system is an autofs.
    autofs: Option<Autofs>,
    /// Users may have limits there (quotas).
    limits_users: bool,
    /// Each write is to be on the disk when it returns (`mount -o sync`, and `noac` of NFS).
    is_synchronous: bool,
    /// The mount is a home file system of migd itself, which must not be entered.
    refused: bool,
    /// The only user whom the file system lets in: not even root may enter.
    pub only: Option<UserIds>,
}

/// The kinds of autofs (Documentation/filesystems/autofs.rst).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Autofs {
    /// The root of the mount is a trigger.
    Direct,
    /// The folders in the root of the mount are triggers.
    Indirect,
}

impl Device {
    /// Whether close(2) of a file has something to do, and may fail: a network file system writes then.
    pub fn writes_at_close(&self) -> bool {
        !self.cached || !self.local
    }

    /// Whether the files lie on a disk of this node, where a write fails only because the disk is full, or broken.
    pub fn is_plain_disk(&self) -> bool {
        !self.writes_at_close() && !self.limits_users && !self.is_synchronous
    }

    /// Whether writes may be answered before they are made. With other servers than NFS each write may wait, and would hold up the
    /// whole job meanwhile.
    pub fn takes_write_behind(&self) -> bool {
        let is_buffered = self.is_nfs || self.changes_only_here && !self.local;
        self.is_plain_disk() || is_buffered && !self.is_synchronous
    }

    /// Whether root can change watched files without an event: by `zfs rollback` or `zfs receive`, or in the layers of an overlay.
    pub fn hides_some_changes(&self) -> bool {
        self.changes_only_here && (self.is_zfs || !self.local)
    }

    /// Whether a server has the files, or a program of FUSE.
    pub fn has_server(&self) -> bool {
        !self.local && !self.changes_only_here
    }
}

/// The file systems seen so far.
#[derive(Debug, Default)]
pub struct Devices {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    mounts: HashMap<(u64, u64), Device>,
    indexes: HashMap<u64, u16>,
}

/// Attributes of a file, and the file system on which it lies.
#[derive(Clone, Copy)]
pub struct Found {
    pub st: Statx,
    pub device: Device,
    /// A hash of the file's handle, if a server has the file. A server may give several files one inode number: those of snapshots, of
    /// subvolumes, or of the disks below one export.
    handle: Option<u64>,
}

impl Found {
    /// A number that no other file of the device has.
    pub fn own_number(&self) -> u64 {
        self.st.stx_ino ^ self.handle.unwrap_or(0)
    }
    /// The inode number that hosts are told.
    pub fn shown_inode(&self) -> u64 {
        let index = self.handle.map_or(self.device.index.into(), |hash| SERVED + hash % SERVED);
        self.st.stx_ino ^ index << INODE_BITS
    }
    /// `st_dev` in one number.
    pub fn dev(&self) -> u64 {
        dev_of(&self.st)
    }
    /// The mount by which the file was reached.
    pub fn mount(&self) -> u64 {
        self.st.stx_mnt_id
    }
    /// The attributes for a host.
    pub fn stat(&self) -> Stat {
        let (st, time) = (&self.st, |time: libc::statx_timestamp| (time.tv_sec, time.tv_nsec));
        Stat {
            device: (st.stx_dev_major, st.stx_dev_minor),
            inode: st.stx_ino,
            shown_inode: self.shown_inode(),
            mode: st.stx_mode.into(),
            is_stream: matches!(self.kind(), libc::S_IFIFO | libc::S_IFCHR),
            links: st.stx_nlink,
            owner: (st.stx_uid, st.stx_gid),
            stands_for: (st.stx_rdev_major, st.stx_rdev_minor),
            size: st.stx_size,
            blocks: st.stx_blocks,
            block_size: st.stx_blksize,
            accessed: time(st.stx_atime),
            born: time(st.stx_btime),
            changed: time(st.stx_ctime),
            modified: time(st.stx_mtime),
            mask: st.stx_mask,
            attributes: (st.stx_attributes, st.stx_attributes_mask),
        }
    }
    /// Whether something may be mounted on the folder when a program enters it.
    pub fn is_trigger(&self) -> bool {
        let has = |attribute: i32| self.st.stx_attributes & attribute as u64 != 0;
        self.kind() == libc::S_IFDIR
            && match self.device.autofs {
                Some(Autofs::Direct) => true,
                Some(Autofs::Indirect) => !has(libc::STATX_ATTR_MOUNT_ROOT),
                None => has(libc::STATX_ATTR_AUTOMOUNT),
            }
    }
    /// The file's type (`S_IFMT` bits).
    pub fn kind(&self) -> u32 {
        u32::from(self.st.stx_mode) & libc::S_IFMT
    }
}

/// Whether the disk of a file can be written, and has less than 1 GiB left. This would ask a server.
pub fn is_nearly_full(file: BorrowedFd<'_>) -> bool {
    nix::sys::statvfs::fstatvfs(file).is_ok_and(|disk| {
        disk.blocks_available().saturating_mul(disk.fragment_size()) < 1 << 30
            && !disk.flags().contains(nix::sys::statvfs::FsFlags::ST_RDONLY)
    })
}

fn dev_of(st: &Statx) -> u64 {
    u64::from(st.stx_dev_major) << 32 | u64::from(st.stx_dev_minor)
}

impl Devices {
    /// Whether statfs(2) tells process `pid` the same of all folders on this folder's device. Mounts have flags of their own, and the
    /// folders of a project with a quota have its size.
    pub fn is_uniform(&self, folder: BorrowedFd<'_>, pid: i32) -> bool {
        let is_plain = |found: Found| {
            found.kind() == libc::S_IFDIR && found.device.is_plain_disk() && !found.device.is_zfs
        };
        let has_one_kind_of_mount = || {
            let mount = statx::statx(folder, c"", libc::AT_EMPTY_PATH, libc::STATX_MNT_ID).ok()?.stx_mnt_id;
            let mounts = linux::proc::text(pid, "mountinfo").ok()?;
            // The fields of proc_pid_mountinfo(5): the mount, its device, its flags.
            let mounts = || {
                mounts.lines().filter_map(|line| {
                    let mut fields = line.split(' ');
                    Some((fields.next()?, fields.nth(1)?, fields.nth(2)?))
                })
            };
            let own = mounts().find(|other| other.0.parse() == Ok(mount))?;
            Some(mounts().all(|other| other.1 != own.1 || other.2 == own.2))
        };
        self.find(folder).is_ok_and(is_plain) && has_one_kind_of_mount() == Some(true)
    }

    /// Whether a call for this file may wait for a server.
    pub fn has_server(&self, file: BorrowedFd<'_>) -> bool {
        let st = statx::statx(
            file,
            c"",
            libc::AT_EMPTY_PATH | libc::AT_STATX_DONT_SYNC,
            MNT_ID_UNIQUE | statx::MASK,
        );
        let device =
            st.ok().and_then(|st| self.state.lock().mounts.get(&(st.stx_mnt_id, dev_of(&st))).copied());
        device.is_none_or(|device| device.has_server())
    }

    /// Attributes and file system of the open file `fd` (`O_PATH` will do). A file on a mount of migd's own gives
    /// `EACCES`. The mount is not asked for that: it might be waiting for us.
    pub fn find(&self, fd: BorrowedFd<'_>) -> Answer<Found> {
        self.find_as(fd, false)
    }

    /// [`Devices::find`] for a look-up, in which the host's kernel holds the folder above. That folder must not wait for the server of
    /// another file system, so the root of one may have old attributes. FUSE has none at first, not even an inode number.
    pub fn find_entry(&self, fd: BorrowedFd<'_>) -> Answer<Found> {
        self.find_as(fd, true)
    }

    fn find_as(&self, fd: BorrowedFd<'_>, is_entry: bool) -> Answer<Found> {
        let mask = statx::MASK | MNT_ID_UNIQUE;
        let empty = libc::AT_EMPTY_PATH;
        let ask = |flags| statx::statx(fd, c"", empty | flags, mask).map_err(errno_of);
        let (st, only) = match ask(libc::AT_STATX_DONT_SYNC) {
            Err(Errno::EACCES) => {
                let only = UserIds::of_mount(fd).ok_or(Errno::EACCES)?;
                (only.act(|| ask(libc::AT_STATX_DONT_SYNC)).map_err(|_| Errno::EACCES)??, Some(only))
            }
            st => (st?, None),
        };
        let mut device = self.device(&st, fd, only)?;
        device.changes_only_here &= !device.is_zfs || st.stx_ino >> 32 != OF_SNAPSHOTS;
        if device.refused {
            return Err(Errno::EACCES);
        }
        let is_known_root = st.stx_attributes & libc::STATX_ATTR_MOUNT_ROOT as u64 != 0
            && u32::from(st.stx_mode) & libc::S_IFMT == libc::S_IFDIR
            && st.stx_mode & 0o777 != 0;
        let st = match only {
            _ if device.local || is_entry && is_known_root && device.has_server() => st,
            Some(only) => only.act(|| ask(0)).map_err(|_| Errno::EACCES)??,
            None => ask(0)?,
        };
        let handle = device.has_server().then(|| linux::file_handle::of(fd).ok()).flatten();
        Ok(Found {
            st,
            device,
            handle: handle.map(|handle| FixedState::with_seed(dev_of(&st)).hash_one(handle)),
        })
    }

    fn device(&self, st: &Statx, fd: BorrowedFd<'_>, only: Option<UserIds>) -> Answer<Device> {
        let dev = dev_of(st);
        let key = (st.stx_mnt_id, dev);
        if let Some(known) = self.state.lock().mounts.get(&key) {
            return Ok(*known);
        }
        // Outside of the lock: a network file system may take its time to answer.
        let (name, options) = mounted_as(st.stx_dev_major, st.stx_dev_minor).unwrap_or_default();
        let refused = name == b"fuse.migd";
        let magic = if refused { 0 } else { magic_of(fd, &name)? };
        let known = CACHEABLE.iter().find(|known| known.0 == magic);
        let (backing, times) = known.map_or((Backing::Unwatched, Times::Blind), |known| (known.1, known.2));
        let (cached, local) = (known.is_some(), matches!(backing, Backing::Watched | Backing::Unwatched));
        let limits_users = limits_users(&options) || cached && local && linux::quota::is_enforced(fd);
        let has = |wanted: &[u8]| options.split(|byte| *byte == b',').any(|option| option == wanted);
        let autofs =
            (name == b"autofs").then_some(if has(b"indirect") { Autofs::Indirect } else { Autofs::Direct });
        let mut state = self.state.lock();
        if state.mounts.len() >= MAX_MOUNTS {
            state.mounts.clear();
        }
        let next = u16::try_from(state.indexes.len()).unwrap_or(u16::MAX);
        let index = *state.indexes.entry(dev).or_insert(next);
        let device = Device {
            index,
            cached,
            times: if times == Times::Fine && linux::kernel::version() < (6, 13) {
                Times::Ticking
            } else {
                times
            },
            knows_writers: backing != Backing::Server,
            is_nfs: magic == libc::NFS_SUPER_MAGIC,
            changes_only_here: matches!(backing, Backing::Watched | Backing::Layers),
            local,
            is_zfs: name == b"zfs",
            limits_users,
            is_synchronous: has(b"sync"),
            autofs,
            refused,
            only,
        };
        state.mounts.insert(key, device);
        Ok(device)
    }
}

/// The number of a file system's type. That of a server is told by its `name`, as statfs(2) would ask the server.
fn magic_of(fd: BorrowedFd<'_>, name: &[u8]) -> Answer<i64> {
    Ok(match name.split(|byte| *byte == b'.').next() {
        Some(b"nfs" | b"nfs4") => libc::NFS_SUPER_MAGIC,
        Some(b"fuse") => libc::FUSE_SUPER_MAGIC,
        _ => nix::sys::statfs::fstatfs(fd)?.filesystem_type().0,
    })
}

/// Whether a file system is mounted with limits for users. Names of options such as `usrquota`, `prjquota` and
/// `usrjquota=FILE` have the word in them; `noquota` says that there are none.
fn limits_users(options: &[u8]) -> bool {
    let is_limit = |option: &[u8]| option != b"noquota" && option.windows(5).any(|part| part == b"quota");
    options.split(|b| *b == b',').any(is_limit)
}

/// The type and the options of a device's file system, if it has a mount that is visible here.
fn mounted_as(major: u32, minor: u32) -> Option<(Vec<u8>, Vec<u8>)> {
    let wanted = format!("{major}:{minor}");
    let file = std::fs::File::open("/proc/self/mountinfo").ok()?;
    std::io::BufReader::new(file).split(b'\n').map_while(Result::ok).find_map(|line| {
        let mut words = line.split(|b| *b == b' ');
        words.nth(2).filter(|device| *device == wanted.as_bytes())?;
        // Behind the dash: type, source and options of the file system.
        let mut rest = words.skip_while(|w| *w != b"-").skip(1);
        Some((rest.next()?.to_vec(), rest.nth(1).unwrap_or_default().to_vec()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn two_file_systems_never_share_an_inode_number() {
        let devices = Devices::default();
        let root = std::fs::File::open("/").expect("/");
        let proc = std::fs::File::open("/proc").expect("/proc");
        let a = devices.find(root.as_fd()).expect("statx /");
        let b = devices.find(proc.as_fd()).expect("statx /proc");
        assert_eq!(a.shown_inode(), a.st.stx_ino);
        assert_ne!(b.shown_inode(), b.st.stx_ino);
        assert!(!b.device.cached, "procfs must not be cached");
    }
}
