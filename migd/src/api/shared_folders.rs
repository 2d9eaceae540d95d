//! The checks of `mosctl doctor` about folders that the nodes may have in common.

use api::DoctorCheck;
use linux::as_user::UserIds;
use linux::proc::mountinfo::{self, Mount};
use linux::rights::Rights;
use machine::shared_folder::{Folder, Sharing};
use nix::sys::stat::{major, minor};
use setup::doctor::check;
use std::path::PathBuf;

const NAME: &str = "shared folder";

/// A check of each folder of the setting `shared`, and one that proposes further ones.
pub fn examine(shared: &[PathBuf]) -> Vec<DoctorCheck> {
    let root = Rights { person: UserIds { uid: 0, gid: 0 }, groups: Vec::new(), capabilities: u64::MAX };
    let of = |name: &PathBuf| match Folder::find(name, &root) {
        Ok(folder) => judge(&folder),
        Err(why) => {
            let next = "until that is mended, guests reach it through their homes, which is slower";
            check(NAME, "degraded", format!("{}: {why}", name.display()), next)
        }
    };
    shared.iter().map(of).chain(propose(shared, &mountinfo::own().unwrap_or_default())).collect()
}

fn judge(folder: &Folder) -> DoctorCheck {
    let (name, number) = (folder.name.display(), (major(folder.device), minor(folder.device)));
    let found =
        format!("{name}: guests use it directly where it has the device number {}:{}", number.0, number.1);
    // Lustre makes its number of the file system's id.
    if folder.sharing == Sharing::Kernel || number.0 != 0 || crate::mount::NUMBERS.contains(&number.1) {
        return check(NAME, "ok", found, "");
    }
    let next = "that number is a matter of chance: in /etc/fstab of each node, put `migd.` before its type, and add an option such as \
                device=1001 that no other folder has";
    check(NAME, "degraded", found, next)
}

fn propose(shared: &[PathBuf], mounts: &[Mount]) -> Option<DoctorCheck> {
    let is_new = |mount: &&Mount| {
        Sharing::of(mount).is_some_and(|sharing| sharing != Sharing::Kernel)
            && mount.point.parent().is_some()
            && !shared.iter().any(|known| known.starts_with(&mount.point) || mount.point.starts_with(known))
    };
    let new: Vec<&PathBuf> = mounts.iter().filter(is_new).map(|mount| &mount.point).collect();
    let names: Vec<String> = new.iter().map(|point| point.display().to_string()).collect();
    let line = serde_json::to_string(&Vec::from_iter(shared.iter().chain(new))).ok()?;
    let next =
        format!("if every node has them, say `shared = {line}` in the settings of all, and restart migd");
    let found = format!("from a server, and not in the setting `shared`: {}", names.join(", "));
    (!names.is_empty()).then(|| check(NAME, "degraded", found, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mounts_of_servers_are_proposed() {
        let table = b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:50 / /home rw - nfs4 big:/home rw\n\
            3 1 0:51 / /my\\040data rw - ceph big:/ rw\n4 1 0:52 / /mnt rw - fuse.sshfs big: rw";
        let mounts = mountinfo::parse(table);
        let proposal = propose(&["/home".into()], &mounts).expect("one mount is new");
        assert!(proposal.next.contains(r#"`shared = ["/home","/my data"]`"#), "{}", proposal.next);
        assert!(propose(&["/home/ann".into(), "/my data".into()], &mounts).is_none());
    }
}
