//! The tree that a guest sees under `/`: home's tree through FUSE, and over it a `/dev` and a `/proc` of the
//! sandbox's own.
//!
//! The FUSE mount is made by a process of the *shepherd's* PID namespace. The kernel numbers the threads in
//! FUSE requests as that namespace does (`fuse_conn_init`, fs/fuse/inode.c), and the shepherd has to know
//! them. The rest is done by the sandbox's PID 1, as `/proc` belongs to its PID namespace.
//!
//! A guest has the few devices that are the same everywhere, its terminals, and home's `/dev/ptmx`.

use super::numbering::Numbering;
use anyhow::{Context, Result};
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::dup2_stdin;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Component, Path, PathBuf};
use wire::sandbox::Setup;

/// Directories of any Linux system that may be hidden in our own mount namespace to build in.
const STAGES: [&str; 4] = ["/mnt", "/tmp", "/run", "/var"];

/// Devices that are the same on every node: name, major, minor (Documentation/admin-guide/devices.txt).
const DEVICES: [(&str, u64, u64); 5] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9)];

/// Files of `/proc` that are hidden, as root could reach the whole host through them.
const HIDDEN: [&str; 7] = ["kcore", "keys", "key-users", "kmsg", "kpagecount", "kpageflags", "timer_list"];

/// Parts of `/proc` that are made read-only.
const READ_ONLY: [&str; 6] = ["sys", "sysrq-trigger", "irq", "bus", "fs", "acpi"];

/// Home's tree without the sandbox's mounts. Only root may enter the folder above.
pub const UNCOVERED: &str = "/dev/.home/tree";

/// Where the sandbox is built before PID 1 enters it.
#[derive(Debug, Clone)]
pub struct Stage {
    root: PathBuf,
    dev: PathBuf,
    proc: PathBuf,
}

const NONE: Option<&str> = None;

/// Mounts home's tree in this process' own mount namespace.
pub fn prepare(device: BorrowedFd<'_>) -> Result<Stage> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)
        .context("cannot make the mounts private")?;
    let at = STAGES.iter().map(Path::new).find(|path| path.is_dir());
    let at = at.context("none of /mnt, /tmp, /run and /var is a directory")?;
    tmpfs(at, "size=64k,mode=700")?;
    let stage = Stage { root: at.join("root"), dev: at.join("dev"), proc: at.join("proc") };
    for directory in [&stage.root, &stage.dev, &stage.proc] {
        fs::create_dir(directory).with_context(|| format!("cannot make {}", directory.display()))?;
    }
    mount_home(device, &stage.root)?;
    Ok(stage)
}

/// Opens the file by which the kernel ends home's file system.
pub fn open_switch(stage: &Stage) -> Result<File> {
    let control = stage.root.with_file_name("control");
    fs::create_dir(&control).context("cannot make a directory")?;
    mount(Some("none"), &control, Some("fusectl"), MsFlags::empty(), NONE)
        .context("cannot mount the control files of FUSE")?;
    // The number of the connection is the minor number of its device. Home is not asked for it.
    let minor = linux::file_identity::of(&stage.root).map(|found| nix::sys::stat::minor(found.dev));
    let switch =
        minor.and_then(|minor| File::options().write(true).open(control.join(format!("{minor}/abort"))));
    // The control files stay mounted until the host's tree goes: each unmount waits for all CPUs.
    switch.context("cannot open the switch of home's file system")
}

/// Makes `/dev` and `/proc` as far as they are the same for all guests. Called by PID 1 of the sandbox, before it knows
/// whose sandbox it is.
pub fn furnish(stage: &Stage) -> Result<Numbering> {
    fill_dev(&stage.dev)?;
    let uncovered = stage.dev.join(UNCOVERED.trim_start_matches("/dev/"));
    DirBuilder::new().recursive(true).mode(0o700).create(&uncovered).context("cannot make a directory")?;
    bind(&stage.root, &uncovered)?;
    mount_proc(stage)
}

/// Mounts the `/proc` of the caller's PID namespace, over any other.
pub fn mount_proc(stage: &Stage) -> Result<Numbering> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), &stage.proc, Some("proc"), flags, NONE).context("cannot mount /proc")?;
    dup2_stdin(File::open(&stage.proc).context("cannot open /proc")?).context("cannot keep /proc open")?;
    let numbering = Numbering::open(&stage.proc)?;
    close_proc(&stage.proc, &stage.dev.join("null"))?;
    Ok(numbering)
}

/// The `/proc` of the sandbox whose PID 1 this is. PID 1 has it as its standard input, so that the way there does not
/// lead through home's file system.
pub fn proc_of(init: i32) -> PathBuf {
    PathBuf::from(format!("/proc/{init}/fd/0"))
}

/// Puts `/dev` and `/proc` into home's tree, and makes that tree this process' root. Nothing of the host's
/// own tree is left. Called by PID 1 of the sandbox.
pub fn enter(stage: &Stage, numbering: &mut Numbering, setup: &Setup) -> Result<()> {
    numbering.begin(&stage.proc, setup)?;
    bind_from_home(stage, setup)?;
    cover_in_proc(stage, &setup.covered)?;
    for (directory, name) in [(&stage.dev, "dev"), (&stage.proc, "proc")] {
        place(&stage.root, name)
            .and_then(|at| mount(Some(directory), &path_of(&at), NONE, MsFlags::MS_MOVE, NONE))
            .with_context(|| format!("cannot put /{name} into home's tree"))?;
    }
    std::env::set_current_dir(&stage.root).context("cannot enter home's tree")?;
    // With both arguments the same, the old root ends up on top of the new one (pivot_root(2)).
    nix::unistd::pivot_root(".", ".").context("cannot make home's tree the root")?;
    umount2(".", MntFlags::MNT_DETACH).context("cannot let go of the host's tree")?;
    std::env::set_current_dir("/").context("cannot enter the new root")?;
    Ok(())
}

/// Puts a mount of the host's on a folder of home's tree, which is this process' root.
pub fn cover(folder: &Path, mount: BorrowedFd<'_>) -> Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let place =
        openat2(AT_FDCWD, folder, OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS));
    place
        .and_then(|place| linux::mounts::attach(mount, place.as_fd()))
        .with_context(|| format!("cannot put a mount on {}", folder.display()))
}

/// Mounts home's tree. The options are those of `homefs::HostView::mount`, which serves the other end of `device`.
fn mount_home(device: BorrowedFd<'_>, at: &Path) -> Result<()> {
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("migd"), at, Some("fuse.migd"), flags, Some(options.as_str()))
        .context("cannot mount home's file system")
}

fn tmpfs(at: &Path, options: &str) -> Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount(Some("migd"), at, Some("tmpfs"), flags, Some(options))
        .with_context(|| format!("cannot mount a tmpfs on {}", at.display()))
}

fn bind(from: &Path, to: &Path) -> Result<()> {
    mount(Some(from), to, NONE, MsFlags::MS_BIND, NONE)
        .with_context(|| format!("cannot bind {} to {}", from.display(), to.display()))
}

fn fill_dev(dev: &Path) -> Result<()> {
    tmpfs(dev, "size=256k,mode=755")?;
    for (name, major, minor) in DEVICES {
        device(&dev.join(name), major, minor)?;
    }
    for (name, target) in [
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
    ] {
        symlink(target, dev.join(name)).with_context(|| format!("cannot make /dev/{name}"))?;
    }
    Ok(())
}

/// Puts into `/dev` what comes from home: the terminal, and the directory of shared memory.
fn bind_from_home(stage: &Stage, setup: &Setup) -> Result<()> {
    let dev = &stage.dev;
    // Each stat(2) would be one more way home.
    let is_folder =
        |at: &OwnedFd| linux::file_identity::of(&path_of(at)).is_ok_and(|it| it.is(libc::S_IFDIR));
    if let Some(shm) = place(&stage.root, "dev/shm").ok().filter(is_folder) {
        fs::create_dir(dev.join("shm")).context("cannot make /dev/shm")?;
        bind(&path_of(&shm), &dev.join("shm"))?;
    }
    // A pseudo-terminal is made at home, where the first request to it takes the guest. In containers, the name is a link.
    if let Some(ptmx) =
        ["dev/ptmx", "dev/pts/ptmx"].into_iter().find_map(|name| place(&stage.root, name).ok())
    {
        File::create(dev.join("ptmx")).context("cannot make /dev/ptmx")?;
        bind(&path_of(&ptmx), &dev.join("ptmx"))?;
    }
    match &setup.terminal {
        Some((path, handle)) => bind_terminal(stage, path, &homefs::token_path(&setup.token, *handle)),
        // Without a controlling terminal, opening `/dev/tty` must fail with ENXIO, as at home.
        None => device(&dev.join("tty"), 5, 0),
    }
}

/// Puts over names in the sandbox's `/proc` what the guests' container has there.
fn cover_in_proc(stage: &Stage, names: &[String]) -> Result<()> {
    for name in names {
        // This kernel may lack the file.
        if let Ok(over) = place(&stage.proc, name) {
            let cover = place(&stage.root, &format!("proc/{name}"));
            bind(
                &path_of(&cover.with_context(|| format!("cannot find home's /proc/{name}"))?),
                &path_of(&over),
            )?;
        }
    }
    Ok(())
}

/// Opens a place below a folder, past no link. An ordinary user may own the mounts of home's tree, and a link there would lead
/// into the host's.
fn place(folder: &Path, name: &str) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    openat2(open(folder, flags, Mode::empty())?, name, OpenHow::new().flags(flags).resolve(resolve))
}

/// A path of such a place, until PID 1 leaves the host's tree.
fn path_of(place: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", place.as_raw_fd()))
}

fn device(at: &Path, major: u64, minor: u64) -> Result<()> {
    mknod(at, SFlag::S_IFCHR, Mode::empty(), makedev(major, minor))
        .and_then(|()| {
            nix::sys::stat::fchmodat(
                nix::fcntl::AT_FDCWD,
                at,
                Mode::from_bits_retain(0o666),
                nix::sys::stat::FchmodatFlags::FollowSymlink,
            )
        })
        .with_context(|| format!("cannot make the device {}", at.display()))
}

/// Puts home's terminal into `/dev`, under its own name and as `tty`.
fn bind_terminal(stage: &Stage, path: &[u8], source: &Path) -> Result<()> {
    let source = stage.root.join(source.strip_prefix("/").unwrap_or(source));
    let mut places = vec![stage.dev.join("tty")];
    places.extend(inside_dev(path).filter(|name| name != Path::new("tty")).map(|name| stage.dev.join(name)));
    for place in places {
        if let Some(parent) = place.parent() {
            fs::create_dir_all(parent).with_context(|| format!("cannot make {}", parent.display()))?;
        }
        fs::File::create(&place).with_context(|| format!("cannot make {}", place.display()))?;
        bind(&source, &place)?;
    }
    Ok(())
}

/// Puts further pseudo-terminals of home's into `/dev/pts`, and takes earlier ones out. Called by PID 1 in home's tree.
pub fn name_terminals(setup: &Setup, terminals: &[(PathBuf, u64)]) -> Result<()> {
    let is_further =
        |path: &Path| setup.terminal.as_ref().is_none_or(|(own, _)| own != path.as_os_str().as_bytes());
    for earlier in fs::read_dir("/dev/pts")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| is_further(path))
    {
        let _ = umount2(&earlier, MntFlags::MNT_DETACH);
        fs::remove_file(&earlier).with_context(|| format!("cannot remove {}", earlier.display()))?;
    }
    for (path, handle) in terminals.iter().filter(|(path, _)| is_further(path)) {
        fs::create_dir_all("/dev/pts")
            .and_then(|()| File::create(path))
            .with_context(|| format!("cannot make {}", path.display()))?;
        bind(&homefs::token_path(&setup.token, *handle), path)?;
    }
    Ok(())
}

/// The part after `/dev/` of a plain path below `/dev`.
fn inside_dev(path: &[u8]) -> Option<PathBuf> {
    let rest = Path::new(OsStr::from_bytes(path)).strip_prefix("/dev").ok()?;
    let plain = rest.components().all(|part| matches!(part, Component::Normal(_)));
    (plain && rest.components().next().is_some()).then(|| rest.to_path_buf())
}

/// Hides a process from everybody in the sandbox, by a mount over its directory in `/proc`. Called by PID 1
/// when the sandbox is ready.
pub fn hide(pid: i32) -> Result<()> {
    // The mount goes with the directory when the process ends.
    tmpfs(&PathBuf::from(format!("/proc/{pid}")), "size=4k,nr_inodes=1,mode=555")
}

fn close_proc(proc: &Path, null: &Path) -> Result<()> {
    for name in READ_ONLY {
        let path = proc.join(name);
        if !exists(&path)? {
            continue;
        }
        bind(&path, &path)?;
        let flags = MsFlags::MS_BIND
            | MsFlags::MS_REMOUNT
            | MsFlags::MS_RDONLY
            | MsFlags::MS_NOSUID
            | MsFlags::MS_NODEV
            | MsFlags::MS_NOEXEC;
        mount(NONE, &path, NONE, flags, NONE)
            .with_context(|| format!("cannot make {} read-only", path.display()))?;
    }
    for name in HIDDEN {
        let path = proc.join(name);
        if exists(&path)? {
            bind(null, &path)?;
        }
    }
    Ok(())
}

fn exists(path: &Path) -> Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot look at {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_below_dev_are_made() {
        assert_eq!(inside_dev(b"/dev/pts/3"), Some(PathBuf::from("pts/3")));
        for bad in [&b"/dev/../etc/passwd"[..], b"/dev", b"/dev/", b"/tmp/x", b"dev/pts/3", b""] {
            assert_eq!(inside_dev(bad), None);
        }
    }
}
