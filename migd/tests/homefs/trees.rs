//! Programs that walk trees get what they would get at home.

use crate::support::{
    Join, Mounted, asked_by, dice, in_public_folder, mounted_with, native, shows_changes, text,
};
use patience::until;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

fn plant(folder: &Path, depth: usize) {
    fs::create_dir(folder).expect("made");
    (0..4).for_each(|n| {
        fs::write(folder.join(format!("f{n}.h")), format!("{folder:?} {n}\n")).expect("written")
    });
    symlink("f0.h", folder.join("link")).expect("made");
    (0..5).filter(|_| depth > 0).for_each(|n| plant(&folder.join(format!("d{n}")), depth - 1));
}

fn tree(m: &Mounted, name: &str) -> PathBuf {
    let top = m.scratch.join(name);
    plant(&top, 3);
    top
}

/// Runs a script away and at home, and compares what it prints.
#[track_caller]
fn compare(m: &Mounted, folder: &Path, script: &str) {
    m.arrive();
    assert_eq!(text(native(&m.path(folder), script)), text(native(folder, script)), "{script}");
}

/// That is what leases are for.
fn a_second_walk_does_not_wait_for_home(m: &Mounted) {
    if !shows_changes(m) {
        return skips::skip("trees", "new files get no lease here");
    }
    let top = tree(m, "twice");
    for script in ["find -ls", "grep -r . .", "for d in */d?; do test -e $d/missing; cat $d/link; done"] {
        until(script, || asked_by(|| compare(m, &top, script)) < 10);
    }
}

fn long_lists_are_whole(m: &Mounted) {
    for count in [700, 1500] {
        let folder = m.scratch.join(format!("long{count}"));
        fs::create_dir(&folder).expect("made");
        (0..count).for_each(|n| fs::write(folder.join(format!("name{n}")), "").expect("written"));
        compare(m, &folder, "ls -fl");
        // Each removal changes the folder under the reader.
        text(native(&m.path(&folder), " perl -e 'opendir D, q(.); unlink while $_ = readdir D'"));
        m.arrive();
        assert_eq!(fs::read_dir(&folder).expect("listed").count(), 0);
    }
}

fn a_user_gets_only_what_he_may_see(m: &Mounted) {
    let top = tree(m, "guarded");
    text(native(&top, "chmod 700 */d1; chmod 744 */d2; chmod 711 */d3; chmod 600 */*/*/f1.h"));
    let script = "ls -lR; grep -r . .; for d in */d?; do stat -c %s $d/x $d/y $d/z $d/f0.h; done; true";
    compare(m, &top, script);
    compare(m, &top, &format!("setpriv --reuid 65534 --regid 65534 --clear-groups sh -c '{script}' 2>&1"));
}

fn names(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    entries.map(|entry| entry.expect("an entry").file_name().into()).collect()
}

fn seen(path: &Path) -> impl PartialEq + std::fmt::Debug + use<> {
    let found = fs::metadata(path).ok();
    let contents = found.as_ref().filter(|it| it.is_file()).map(|_| fs::read(path).ok());
    let name = std::ffi::CString::new(path.as_os_str().as_encoded_bytes()).expect("a path");
    let label = linux::xattr::get(&name, c"user.label", &mut []).ok();
    (
        found.map(|it| (it.mode(), it.len(), it.mtime_nsec())),
        contents,
        label,
        fs::symlink_metadata(path).ok().map(|it| it.uid()),
    )
}

/// The guest and others change the folders that the walk comes to next.
fn changes_ahead_of_a_walk_are_seen(m: &Mounted) {
    let mut dice = dice(3);
    let mut left: Vec<PathBuf> = (0..2).map(|n| tree(m, &format!("changed{n}"))).collect();
    m.arrive();
    while let Some(folder) = left.pop() {
        let (what, is_guests) = (dice(20), dice(2) == 0);
        let here = if is_guests { m.path(&folder) } else { folder.clone() };
        let label = |path: PathBuf| std::ffi::CString::new(path.into_os_string().into_encoded_bytes());
        // The last folders have none in them.
        let _ = match what {
            0 => fs::write(here.join("new"), "new"),
            1 => fs::write(here.join("f1.h"), "other"),
            2 => fs::remove_file(here.join("f2.h")),
            3 => fs::rename(here.join("d1"), here.join("new")),
            4 => fs::remove_dir_all(here.join("d2"))
                .and_then(|()| fs::rename(here.join("d3"), here.join("d2"))),
            5 => fs::set_permissions(here.join("f3.h"), Permissions::from_mode(0o600)),
            6 => linux::xattr::set(&label(here.join("f0.h")).expect("a path"), c"user.label", b"x", 0),
            7 => fs::remove_file(here.join("link")).and_then(|()| symlink("f3.h", here.join("link"))),
            8 => std::os::unix::fs::lchown(here.join("link"), Some(7), None),
            _ => Ok(()),
        };
        m.arrive();
        assert_eq!(names(&m.path(&folder)), names(&folder), "{what}, by the guest: {is_guests}");
        let paths: Vec<PathBuf> = names(&folder).iter().map(|name| folder.join(name)).collect();
        for path in paths.iter().chain(&["new", "d1", "f2.h"].map(|name| folder.join(name))) {
            assert_eq!(seen(&m.path(path)), seen(path), "{path:?} after {what}, by the guest: {is_guests}");
        }
        left.extend(paths.into_iter().rev().filter(|path| path.is_dir()));
    }
}

fn a_removal_leaves_what_its_user_may_not_remove(m: &Mounted) {
    let guard =
        "chown -R 65534 .; chmod 555 */d1; chmod 311 */d2; chown -R 0 */d3; chmod 1777 */d3; chmod 666 */d4";
    let remove = "setpriv --reuid 65534 --regid 65534 --clear-groups rm -rf d? 2>&1 | sort; find | sort";
    let [here, there] = ["here", "there"].map(|name| tree(m, name));
    [&here, &there].into_iter().for_each(|top| _ = text(native(top, guard)));
    m.arrive();
    assert_eq!(text(native(&m.path(&there), remove)), text(native(&here, remove)));
}

/// Hooks of a host whose guests do not run yet.
struct Building;

impl homefs::HostHooks for Building {
    fn may_remember(&self) -> bool {
        false
    }
}

fn the_libraries_of_a_new_guest_are_the_present_ones(m: &Mounted) {
    let top = tree(m, "lib");
    let paths: Vec<PathBuf> =
        (0..100).map(|n| top.join(format!("d{}/d{}/f{}.h", n % 5, n / 5 % 5, n / 25))).collect();
    for _ in 0..2 {
        m.arrive();
        let open =
            || paths.iter().map(|path| fs::File::open(m.path(path)).expect("opened")).collect::<Vec<_>>();
        let names = paths.iter().map(|path| path.as_os_str().as_encoded_bytes());
        let files = m.host.with_libraries(nix::unistd::gettid().as_raw(), names, open);
        for (file, path) in files.iter().zip(&paths) {
            assert_eq!(std::io::read_to_string(file).ok(), fs::read_to_string(path).ok());
        }
        fs::write(&paths[7], "another version").expect("written");
    }
}

#[test]
fn trees() {
    in_own_process!();
    mounted_with(Join::Tcp, std::sync::Arc::new(Building), the_libraries_of_a_new_guest_are_the_present_ones);
    for test in [
        long_lists_are_whole,
        a_user_gets_only_what_he_may_see,
        changes_ahead_of_a_walk_are_seen,
        a_removal_leaves_what_its_user_may_not_remove,
        a_second_walk_does_not_wait_for_home,
    ] {
        in_public_folder(test);
    }
}
