//! The state of a container's network, IPC, UTS and user namespaces.
//!
//! The files below `/proc/sys` show the namespaces of their reader, whichever `/proc` they are in. That outside has none of them covered.

use super::{about, outside, refuse};
use crate::image::container::ContainerImage;
use linux::fork::{Side, exit_now, fork};
use nix::errno::Errno;
use nix::net::if_::InterfaceFlags;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::{fs, io};

const NAMES: [&str; 2] = ["kernel/hostname", "kernel/domainname"];
const OF_IPC: &str = "fs/mqueue kernel/msgmax kernel/msgmnb kernel/msgmni kernel/sem kernel/shmall kernel/shmmax kernel/shmmni kernel/shm_rmid_forced";
const USER_NAMESPACES: &str = "user/max_user_namespaces";

fn file(name: &str) -> PathBuf {
    outside("/proc/sys").join(name)
}

/// The files and folders of the settings that the container has of its own.
fn tops(image: &ContainerImage) -> impl Iterator<Item = &'static str> {
    let all = [
        (image.has_own(libc::CLONE_NEWNET), "net"),
        (image.has_own(libc::CLONE_NEWIPC), OF_IPC),
        (image.users.is_some(), "user"),
    ];
    all.into_iter().filter(|(is_own, _)| *is_own).flat_map(|(_, names)| names.split(' '))
}

fn add(name: String, all: &mut Vec<(String, String)>) {
    match fs::read_dir(file(&name)) {
        Ok(entries) => {
            entries.flatten().for_each(|entry| add(format!("{name}/{}", entry.file_name().display()), all))
        }
        Err(_) if fs::metadata(file(&name)).is_ok_and(|it| it.permissions().mode() & 0o200 != 0) => {
            all.extend(fs::read_to_string(file(&name)).map(|value| (name, value)));
        }
        Err(_) => {}
    }
}

/// Reads the state into the image. `queues`: the container's POSIX message queues. The caller works inside.
pub(super) fn read(image: &mut ContainerImage, queues: Option<&OwnedFd>) -> io::Result<()> {
    if image.has_own(libc::CLONE_NEWNET) {
        image.is_loopback_up = check_network()?;
    }
    queues.map_or(Ok(()), check_ipc)?;
    for (name, value) in NAMES.iter().zip(&mut image.names) {
        *value = fs::read(file(name))?;
        value.pop();
    }
    let mut all = Vec::new();
    tops(image).for_each(|name| add(name.into(), &mut all));
    image.settings = all;
    Ok(())
}

/// Fails unless the network has nothing but its loopback device. Returns whether that is up.
fn check_network() -> io::Result<bool> {
    let mut is_up = false;
    // The kernel puts tunnels that are down into every namespace.
    for one in nix::ifaddrs::getifaddrs()?.filter(|one| one.flags.contains(InterfaceFlags::IFF_UP)) {
        let is_usual = one.address.is_none_or(|it| {
            it.as_sockaddr_in().is_none_or(|it| it.ip() == std::net::Ipv4Addr::LOCALHOST)
                && it.as_sockaddr_in6().is_none_or(|it| it.ip().is_loopback())
        });
        if one.interface_name != "lo" || !is_usual {
            return refuse(format!(
                "its network has more than a plain loopback device: {}",
                one.interface_name
            ));
        }
        is_up = true;
    }
    Ok(is_up)
}

/// Fails if the IPC namespace has an object that no process' image holds.
fn check_ipc(queues: &OwnedFd) -> io::Result<()> {
    if let Some(queue) = fs::read_dir(format!("/proc/self/fd/{}", queues.as_raw_fd()))?.next() {
        return refuse(format!("its container has the message queue /{}", queue?.file_name().display()));
    }
    for (name, what) in
        [("msg", "message queue"), ("sem", "semaphore set"), ("shm", "segment that nobody has attached")]
    {
        let table = fs::read_to_string(outside("/proc/sysvipc").join(name)).unwrap_or_default();
        // The columns of a segment: key, id, mode, size, two PIDs, attachments.
        let is_lost = |row: &&str| name != "shm" || row.split_whitespace().nth(6) == Some("0");
        if let Some(id) = table.lines().skip(1).find(is_lost).and_then(|row| row.split_whitespace().nth(1)) {
            return refuse(format!("its container has a System V {what}, with the id {id}"));
        }
    }
    Ok(())
}

/// Notes a ban on further user namespaces that a namespace above the container's has set. Returns whether there is one.
pub(super) fn limit_user_namespaces(image: &mut ContainerImage) -> io::Result<bool> {
    let Some((_, most)) =
        image.settings.iter_mut().find(|(name, most)| name == USER_NAMESPACES && most != "0\n")
    else {
        return Ok(false);
    };
    match fork(libc::CLONE_NEWUSER, None) {
        Ok(Side::Child) => exit_now(0),
        Ok(Side::Parent(child)) => Ok(linux::wait::child(child).map(|_| false)?),
        Err(Errno::ENOSPC) => {
            *most = "0\n".into();
            Ok(true)
        }
        Err(errno) => Err(errno.into()),
    }
}

/// Gives new namespaces the state in the image. The caller works inside.
pub(super) fn write(image: &ContainerImage) -> io::Result<()> {
    if image.has_own(libc::CLONE_NEWUTS) {
        rustix::system::sethostname(&image.names[0])?;
        rustix::system::setdomainname(&image.names[1])?;
    }
    if image.has_own(libc::CLONE_NEWNET) && image.is_loopback_up {
        linux::loopback::up()?;
    }
    // A setting of the machine is never written, whatever the image says.
    let is_own = |name: &str| {
        !name.contains("..") && tops(image).any(|top| std::path::Path::new(name).starts_with(top))
    };
    for (name, value) in image.settings.iter().filter(|(name, _)| is_own(name)) {
        // Another kernel lacks some settings.
        if fs::read_to_string(file(name)).is_ok_and(|now| now != *value) {
            fs::write(file(name), value).map_err(about(format!("its setting {name}")))?;
        }
    }
    Ok(())
}
