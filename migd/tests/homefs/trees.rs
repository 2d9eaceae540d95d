//! Programs that walk through trees of small folders, copy them, or pick files out of them. They wait for home seldom, and see
//! what they would see there.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use crate::support::{Join, Mounted, SENT, dice, mounted, native, remembers_names, shows_changes, text};
use homefs::abi::op;

const FOLDERS: usize = 1 + 5 + 25 + 125;
const FILES: usize = 4 * FOLDERS;

/// Number of requests since the last call for which a guest may have waited.
fn asked() -> usize {
    let mut sent = std::mem::take(&mut *SENT.lock().expect("no panic holds it"));
    let unanswered = [op::RELEASE, op::RELEASEDIR, op::FORGET, op::BATCH_FORGET];
    sent.retain(|opcode, _| *opcode == op::FORESEE || *opcode < op::AHEAD && !unanswered.contains(opcode));
    println!("requests by opcode: {sent:?}");
    sent.values().sum::<u64>() as usize
}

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

/// Runs a script away and at home, compares what it prints, and returns the number of its requests.
#[track_caller]
fn compare(m: &Mounted, folder: &Path, script: &str) -> usize {
    m.arrive();
    asked();
    let (away, asked) = (text(native(&m.path(folder), script)), asked());
    assert_eq!(away, text(native(folder, script)), "{script}");
    asked
}

fn walkers_wait_less_than_once_a_folder(m: &Mounted) {
    let readers = ["grep -r ' 2' .", "tar c . | cksum"].into_iter().filter(|_| shows_changes(m));
    for (n, script) in ["find . -name 'f1*'", "du -ab .", "ls -lR"].into_iter().chain(readers).enumerate() {
        let asked = compare(m, &tree(m, &format!("walked{n}")), script);
        assert!(asked < FOLDERS, "{script}: {asked} requests");
    }
}

/// Like [`compare`], but counts only the opens, reads and searches for holes that bring nothing else.
fn single_opens(m: &Mounted, folder: &Path, script: &str) -> u64 {
    m.arrive();
    asked();
    let away = text(native(&m.path(folder), script));
    let opens = [op::OPEN, op::READ, op::LSEEK]
        .map(|opcode| SENT.lock().expect("no panic holds it").get(&opcode).copied());
    asked();
    assert_eq!(away, text(native(folder, script)), "{script}");
    opens.into_iter().flatten().sum()
}

/// Folders with more files than one notice has, and with folders among these.
fn files_that_have_come_wait_for_their_walker(m: &Mounted) {
    if !shows_changes(m) {
        return;
    }
    let sorted = "tar c --sort=name . | cksum";
    for (n, script) in ["grep -rc . . | cksum", "grep -rc . * | cksum", sorted].into_iter().enumerate() {
        let top = m.scratch.join(format!("wide{n}"));
        for (folder, files) in (0..8).flat_map(|a| (0..7).map(move |b| (a, b))).map(|(a, b)| match b {
            0 => (top.join(a.to_string()), 200),
            _ => (top.join(format!("{a}/{b}")), 40),
        }) {
            fs::create_dir_all(&folder).expect("made");
            (0..files).for_each(|n| fs::write(folder.join(format!("f{n}")), "line\n").expect("written"));
        }
        let opens = single_opens(m, &top, script);
        assert!(opens < 200, "{script}: {opens} requests for 3,520 files");
    }
}

fn larger_files_come_ahead_only_if_they_are_read(m: &Mounted) {
    if !shows_changes(m) {
        return;
    }
    for (n, (script, wanted)) in
        [("grep -rc 77 .", 0..120), ("head -qc 9 */*", 60..999)].into_iter().enumerate()
    {
        let top = m.scratch.join(format!("larger{n}"));
        for folder in (0..40).map(|n| top.join(n.to_string())) {
            fs::create_dir_all(&folder).expect("made");
            for (name, lines) in (0..8).map(|n| (n, if n < 3 { 20_000 + n } else { 9 })) {
                fs::write(
                    folder.join(name.to_string()),
                    String::from_iter((0..lines).map(|n| format!("{n}\n"))),
                )
                .expect("written");
            }
        }
        let opens = single_opens(m, &top, script);
        assert!(wanted.contains(&opens), "{script}: {opens} requests for 120 larger files");
    }
}

fn a_look_into_one_folder_leaves_its_tree_alone(m: &Mounted) {
    compare(m, &tree(m, "listed"), "ls");
    assert!(m.home.counts().0 < 20, "home has {:?} nodes and handles", m.home.counts());
}

fn long_lists_are_whole(m: &Mounted) {
    for count in [700, 1500] {
        let folder = m.scratch.join(format!("long{count}"));
        fs::create_dir(&folder).expect("made");
        (0..count).for_each(|n| fs::write(folder.join(format!("name{n}")), "").expect("written"));
        compare(m, &folder, "ls -fl");
        // Each removal changes the folder under the reader.
        text(native(&m.path(&folder), "sleep 1.1; perl -e 'opendir D, q(.); unlink while $_ = readdir D'"));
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

fn a_search_path_is_asked_for_once(m: &Mounted) {
    let top = tree(m, "searched");
    let search = "for n in $(seq 100); do for d in d?; do [ ! -e $d/$n.h ] || echo $d $n; done; done";
    let asked = compare(m, &top, search);
    assert!(asked < 50, "{asked} requests for 500 missing names");
    fs::write(top.join("d3/77.h"), "").expect("written");
    compare(m, &top, search);
}

fn a_copy_waits_once_a_file(m: &Mounted) {
    m.home.set_deputy(std::process::id() as i32).expect("this process");
    let top = tree(m, "original");
    text(native(&top, "find d? -type l -delete"));
    text(native(&top, "chmod 750 d1 d2/f1.h; chmod 500 d3/d3; chown -R 7:9 d4; seq 99999 >d0/d0/large"));
    let all = "find . -printf '%P %y %m %U %G %T@\\n' -type f -exec cksum {} + | sort";
    for (copy, script) in [
        ("copied", "cp -a original copied"),
        ("unpacked", "mkdir unpacked; tar cH posix -C original . | tar xC unpacked"),
    ] {
        asked();
        text(native(&m.path(&m.scratch), script));
        let asked = asked();
        assert!(!shows_changes(m) || asked < 2 * FILES + 3 * FOLDERS, "{script}: {asked} requests");
        compare(m, &m.scratch.join(copy), all);
        assert_eq!(text(native(&m.scratch.join(copy), all)), text(native(&top, all)), "{script}");
    }
}

fn a_removal_waits_once_a_folder(m: &Mounted) {
    let top = tree(m, "removed");
    text(native(&top, "find -type l -delete"));
    m.arrive();
    asked();
    text(native(&m.path(&m.scratch), "rm -r removed"));
    m.arrive();
    let early = SENT.lock().expect("no panic holds it").get(&op::RMDIR_AHEAD).copied().unwrap_or(0) as usize;
    let asked = asked();
    assert!(!top.exists() && (!shows_changes(m) || asked + early < 3 * FOLDERS), "{asked} requests");
    // On a busy machine, a pause may end the row again and again.
    assert!(early > 0 || !shows_changes(m), "each folder was waited for");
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

fn the_libraries_of_a_new_guest_come_at_once(m: &Mounted) {
    let top = tree(m, "lib");
    let paths: Vec<PathBuf> =
        (0..100).map(|n| top.join(format!("d{}/d{}/f{}.h", n % 5, n / 5 % 5, n / 25))).collect();
    for round in 0..2 {
        m.arrive();
        asked();
        let open =
            || paths.iter().map(|path| fs::File::open(m.path(path)).expect("opened")).collect::<Vec<_>>();
        let names = paths.iter().map(|path| path.as_os_str().as_encoded_bytes());
        let (files, asked) = (
            m.host.with_libraries(nix::unistd::gettid().as_raw(), names, open),
            SENT.lock().expect("no panic holds it").remove(&op::OPEN).unwrap_or(0),
        );
        assert!(round > 0 || !shows_changes(m) || asked < 10, "{asked} files were opened one by one");
        for (file, path) in files.iter().zip(&paths) {
            assert_eq!(std::io::read_to_string(file).ok(), fs::read_to_string(path).ok());
        }
        fs::write(&paths[7], "another version").expect("written");
    }
}

fn a_library_and_its_link_are_asked_for_once(m: &Mounted) {
    const COUNT: usize = 60;
    let each = |script: &str| format!("for n in $(seq {COUNT}); do {script}; done");
    let make = "mkdir $n; seq $n 30000 >$n/lib.so.$n.0; ln -s lib.so.$n.0 $n/lib.so.$n";
    text(native(&m.scratch, &each(make)));
    // One more for each folder.
    let asked = compare(m, &m.scratch, &each(": <$n/lib.so.$n"));
    assert!(asked < 3 * COUNT || !shows_changes(m), "{asked} requests");
    // These are opened in vain, and change before they are read.
    text(native(&m.scratch, &each(&make.replace("$n/", "x$n/").replace("mkdir $n", "mkdir x$n"))));
    compare(m, &m.scratch, &each("readlink x$n/lib.so.$n"));
    text(native(&m.scratch, &each("echo other 1<>x$n/lib.so.$n; chmod 600 x$n/*")));
    compare(m, &m.scratch, "setpriv --reuid 65534 --regid 65534 --clear-groups cksum x*/* 2>&1; cksum */*");
}

fn rights_come_with_a_name(m: &Mounted) {
    const COUNT: usize = 60;
    let each = |script: &str| format!("for n in $(seq {COUNT}); do {script}; done");
    text(native(&m.scratch, &each("mkdir $n; : >$n/tool; : >$n/next; chmod $((n % 2 ? 744 : 605)) $n/*")));
    let check = each("[ -r $n/tool ]; echo $?; [ -x $n/tool ]; echo $?; [ -e $n/next ]");
    // One for each name.
    let asked = compare(m, &m.scratch, &check);
    assert!(asked < 4 * COUNT, "{asked} requests");
    let as_nobody =
        |script: &str| format!("setpriv --reuid 65534 --regid 65534 --clear-groups sh -c '{script}'");
    compare(m, &m.scratch, &as_nobody(&check));
    // These answers have come in vain, and change before they are used.
    text(native(&m.scratch, "chmod o=x */next"));
    compare(m, &m.scratch, &as_nobody(&check.replace("tool", "next")));
}

fn the_trees_of_a_command_line_come_ahead(m: &Mounted) {
    text(native(
        &m.scratch,
        "mkdir -p many/{1..300}/below; touch many/{1..300}/below/{a,b}; cp -r many more",
    ));
    for (folder, script) in [("many", "ls -RU *"), ("more", "du -ab")] {
        let asked = compare(m, &m.scratch.join(folder), script);
        assert!(asked < 300, "{script}: {asked} requests");
    }
}

/// Once the host has stopped, the kernel finds only the names that it has got before.
fn look_ups_come_with_their_list(m: &Mounted) {
    if !remembers_names() {
        return skips::skip("trees", "this kernel remembers no names");
    }
    text(native(&m.scratch, "mkdir -p plus/{1..20}; touch plus/{1..20}/{1..20}"));
    let top = m.path(m.scratch.join("plus"));
    let folders: Vec<PathBuf> = names(&top).iter().map(|name| top.join(name)).collect();
    for folder in &folders[..19] {
        names(folder).iter().for_each(|name| assert!(folder.join(name).exists()));
    }
    let (last, names) = (fs::File::open(&folders[19]).expect("opened"), names(&folders[19]));
    m.host.stop();
    let find = |name: &&PathBuf| {
        nix::fcntl::openat(&last, *name, nix::fcntl::OFlag::O_PATH, nix::sys::stat::Mode::empty()).is_ok()
    };
    assert!(names.iter().filter(find).count() >= 18);
}

/// Each run is on a new host.
fn a_second_start_follows_the_trail_of_the_first(m: &Mounted) {
    let (top, trails) = (tree(m, "modules"), m.scratch.join("trails"));
    homefs::keep_trails_in(&trails);
    let start = |script: &str| {
        let mut asked = 0;
        crate::support::second(m, |host| asked = compare(host, &top, &format!("{script} 2>&1; true")));
        asked
    };
    let script = "stat -c %s d{0..4}/d{0..4}/d{0..2}/{missing,f1.h}";
    // A name that a list has shown to be missing gets into a trail only when home is asked for it.
    let asked = [(); 3].map(|()| start(script));
    assert!(asked[2] * 2 < asked[0], "{asked:?} requests");
    let as_user =
        "setpriv --reuid 65534 --regid 65534 --clear-groups cat d{0..4}/d{0..4}/d{0..2}/{missing,f1.h}";
    start(as_user);
    text(native(
        &top,
        "touch */d0/d1/missing; rm */d1/d1/f1.h; echo new | tee */d2/d0/f1.h; chmod 700 */d3; chmod 600 */d4/*/f1.h; mv d2 gone",
    ));
    start(script);
    start(as_user);
    let (mut bytes, mut dice) = (fs::read(&trails).expect("read"), dice(9));
    for byte in bytes.iter_mut().filter(|byte| **byte != 0) {
        *byte = if dice(40) == 0 { dice(256) as u8 } else { *byte };
    }
    fs::write(&trails, bytes).expect("damaged");
    start(script);
}

#[test]
fn trees() {
    in_own_process!();
    crate::support::mounted_with(
        Join::Tcp,
        std::sync::Arc::new(Building),
        the_libraries_of_a_new_guest_come_at_once,
    );
    for test in [
        walkers_wait_less_than_once_a_folder,
        files_that_have_come_wait_for_their_walker,
        larger_files_come_ahead_only_if_they_are_read,
        a_look_into_one_folder_leaves_its_tree_alone,
        long_lists_are_whole,
        a_user_gets_only_what_he_may_see,
        changes_ahead_of_a_walk_are_seen,
        a_search_path_is_asked_for_once,
        a_copy_waits_once_a_file,
        a_removal_waits_once_a_folder,
        a_removal_leaves_what_its_user_may_not_remove,
        a_library_and_its_link_are_asked_for_once,
        rights_come_with_a_name,
        the_trees_of_a_command_line_come_ahead,
        look_ups_come_with_their_list,
        // All later mounts would have trails.
        a_second_start_follows_the_trail_of_the_first,
    ] {
        mounted(Join::Tcp, move |m| {
            fs::set_permissions(&m.scratch, Permissions::from_mode(0o755)).expect("set");
            test(m);
        });
    }
}
