//! A node's view of the machine's files. All files are the machine's, except for the node's own `/tmp`, `/home`,
//! `/srv`, `/run`, `/dev/shm` and `/proc`, its names (`/etc/hosts`, `/etc/hostname`), a PATH for login shells
//! (`/etc/profile`), and its daemon's folders.
//!
//! All of these mounts are in the node's mount namespace and end with it. Mount points that do not exist on the machine
//! are not made: the daemon's folders are under [`INSIDE`] in any case, and cover `/etc/migd` and `/var/lib/migd` only
//! where a real installation has them.

use super::NodeConfig;
use crate::place::INSIDE;
use anyhow::{Context, Result, bail};
use api::advice::advised;
use nix::mount::{MsFlags, mount};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

/// Folders that are a node's own, and their modes.
pub const PRIVATE: [(&str, u32); 3] = [("tmp", 0o1777), ("home", 0o755), ("srv", 0o755)];
/// The commands that a node has on its PATH, if they have been built.
const COMMANDS: [&str; 9] =
    ["migd", "mosrun", "migrate", "mosps", "mosq", "mosctl", "mosmon", "moslab", "migckpt"];

const NONE: Option<&str> = None;

/// Builds the node's view. The caller is PID 1 of the node, in its own mount namespace.
pub fn build(config: &NodeConfig) -> Result<()> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)
        .context("the node's mounts cannot be made private")?;
    if config.shared.iter().any(|(_, folder)| !folder.exists()) {
        own_root(&config.dir.join("root"))?;
    }
    for (source, folder) in &config.shared {
        fs::create_dir_all(source)?;
        fs::create_dir_all(folder)?;
        bind(source, folder)?;
    }
    let stage = config.dir.join("stage");
    stage_run(config, &stage)?;
    for (name, _) in PRIVATE {
        bind(&config.dir.join(name), &Path::new("/").join(name))?;
    }
    bind_if_there(&config.dir.join("state"), Path::new("/var/lib/migd"))?;
    bind_if_there(&config.dir.join("etc"), Path::new("/etc/migd"))?;
    for file in ["hostname", "hosts", "passwd", "group", "profile"] {
        bind_if_there(&config.dir.join("names").join(file), &Path::new("/etc").join(file))?;
    }
    if Path::new("/dev/shm").exists() {
        tmpfs(Path::new("/dev/shm"), "mode=1777")?;
    }
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), NONE)
        .context("the node's own /proc cannot be mounted (is this a container without that right?)")?;
    mount(Some(&stage), "/run", NONE, MsFlags::MS_MOVE, NONE)
        .context("the node's /run cannot be put in place")
}

/// Checks that a folder can be shared without a change of the machine's files.
pub fn shareable(folder: &Path) -> Result<PathBuf> {
    let top: PathBuf = folder.components().take(2).collect();
    let is_own = PRIVATE
        .iter()
        .map(|(name, _)| *name)
        .chain(["", "run", "proc", "dev", "var"])
        .any(|name| top == Path::new("/").join(name));
    let is_plain = folder.is_absolute() && folder.components().all(|part| part != Component::ParentDir);
    if !is_plain || is_own || (top.exists() && !folder.is_dir()) {
        bail!(advised(
            format!("--shared {} cannot be mounted on the nodes", folder.display()),
            "name a new folder below /, such as /data, or one that exists outside of /tmp, /home, /srv, /run and /var"
        ));
    }
    Ok(folder.into())
}

/// Gives the node a root folder in memory with all of the machine's entries, so that mount points can be added there.
fn own_root(root: &Path) -> Result<()> {
    fs::create_dir_all(root)?;
    tmpfs(root, "mode=755")?;
    // It would be copied into itself with the folder in which it lies.
    mount(NONE, root, NONE, MsFlags::MS_UNBINDABLE, NONE)?;
    for entry in fs::read_dir("/")? {
        let entry = entry?;
        let (kind, copy) = (entry.file_type()?, root.join(entry.file_name()));
        if kind.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(entry.path())?, copy)?;
        } else if kind.is_dir() {
            fs::create_dir(&copy)?;
            mount(Some(&entry.path()), &copy, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
        }
    }
    mount(NONE, root, NONE, MsFlags::MS_PRIVATE, NONE)?;
    // See the notes of pivot_root(2).
    std::env::set_current_dir(root)?;
    nix::unistd::pivot_root(".", ".").context("the node's own root folder cannot be put in place")?;
    nix::mount::umount2(".", nix::mount::MntFlags::MNT_DETACH)?;
    Ok(std::env::set_current_dir("/")?)
}

/// Builds the node's `/run` aside, because its sources may lie under folders that will be covered.
fn stage_run(config: &NodeConfig, stage: &Path) -> Result<()> {
    fs::create_dir_all(stage)?;
    tmpfs(stage, "mode=755")?;
    for (folder, mode) in [("lock", 0o1777), ("migd", 0o755), ("user", 0o755)] {
        make_dir(&stage.join(folder), mode)?;
    }
    let own = stage.join(INSIDE.trim_start_matches("/run/"));
    for folder in ["bin", "state", "etc"] {
        make_dir(&own.join(folder), 0o755)?;
    }
    bind(&config.dir.join("state"), &own.join("state"))?;
    bind(&config.dir.join("etc"), &own.join("etc"))?;
    for command in COMMANDS {
        let (built, seen) = (config.binaries.join(command), own.join("bin").join(command));
        if built.exists() {
            fs::write(&seen, b"")?;
            bind(&built, &seen)?;
        }
    }
    Ok(())
}

/// Makes the node's folders on disk, which outlive a restart of the node.
pub fn make_folders(dir: &Path) -> Result<()> {
    make_dir(dir, 0o700)?;
    for (name, mode) in PRIVATE {
        make_dir(&dir.join(name), mode)?;
    }
    make_dir(&dir.join("state"), 0o700)?;
    make_dir(&dir.join("etc"), 0o755)?;
    make_dir(&dir.join("names"), 0o755)
}

fn make_dir(path: &Path, mode: u32) -> Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .with_context(|| format!("{} cannot be made", path.display()))
}

fn bind(from: &Path, to: &Path) -> Result<()> {
    mount(Some(from), to, NONE, MsFlags::MS_BIND, NONE)
        .with_context(|| format!("{} cannot be mounted on {} (does it exist?)", from.display(), to.display()))
}

fn bind_if_there(from: &Path, to: &Path) -> Result<()> {
    if from.exists() && to.exists() { bind(from, to) } else { Ok(()) }
}

fn tmpfs(to: &Path, options: &str) -> Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), to, Some("tmpfs"), flags, Some(options))
        .with_context(|| format!("a tmpfs cannot be mounted on {}", to.display()))
}
