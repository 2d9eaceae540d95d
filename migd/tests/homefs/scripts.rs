//! Scripts that open their own files again and again, and programs that go through a folder by a pattern or change it as they
//! go. They get the results and errors that they would get there.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::support::{Join, Mounted, dice, mounted, native, text};

const AS_USER: &str = "setpriv --reuid 1234 --regid 1234 --clear-groups";
const SEEN: &str = "find . -printf '%p %y %m %U %n\\n' -type f -exec cksum {} + | sort";
/// Makes 600 files, in another order than that of their names.
const FILES: &str = "for n in $(seq 600); do echo file $n >f$((n * 377 % 600)); done";

fn folder(m: &Mounted, prepare: &str) -> PathBuf {
    let folder = tempfile::tempdir_in(&m.scratch).expect("made").keep();
    text(native(&folder, &format!("chmod 777 . ..; {prepare}")));
    m.arrive();
    folder
}

/// Runs a script away and at home, and compares what it prints and leaves.
#[track_caller]
fn compare(m: &Mounted, prepare: &str, script: &str) {
    let (here, away) = (folder(m, prepare), folder(m, prepare));

    let got = text(native(&m.path(&away), script));
    m.arrive();
    assert_eq!(got, text(native(&here, script)), "{script}");
    assert_eq!(text(native(&away, SEEN)), text(native(&here, SEEN)), "{script}");
}

fn programs_leave_the_same_files(m: &Mounted) {
    for line in [
        "echo $n x >>old",
        "echo $((n % 3 * 99)) x >new; test -s new; echo $(<new)",
        "echo x$n 1<>old",
        "echo $n >>a; cat a old >new; cksum new; rm new",
    ] {
        compare(m, "echo a long line >old", &format!("for n in $(seq 50); do {line}; done"));
    }
    for script in ["cat *", "sed -i s/e/E/ *", "gzip -n *", "stat -c '%n %s' *; rm *"] {
        compare(m, FILES, script);
    }
    compare(m, "mkdir -p {1..50}/x", "find | sort; touch 7/new; rmdir 8/x; find | sort");
    let script = "cd a; cd ..; ls a; chmod 600 a; cd a; ls a; chmod 300 a; ls a; cd a";
    compare(m, "mkdir a; touch a/f; chown 1234 a", &format!("{AS_USER} bash -c '{script}' 2>&1"));
    let script = r#"for (1..20) { open F, ">new"; print F $_; close F; link "new", "f$_"; chmod 0444, "new"; print +(stat "new")[2, 3, 7]; unlink "new" }"#;
    compare(m, ":", &format!("perl -e '{script}'"));
}

fn opens_are_refused_as_at_home(m: &Mounted) {
    let script =
        "for mode in 600 400 200 066 600; do for f in own others; do chmod 600 $f; echo a >>$f; echo b >>$f
        chmod $mode $f; test -s $f; echo $mode >>$f; cat $f; true <>$f; done; done; true";
    compare(m, "touch others; chmod 622 others", &format!("{AS_USER} bash -c '{script}' 2>&1"));

    let guarded =
        "mkdir guarded; mount -t tmpfs -o size=4g log guarded; touch guarded/log; chattr +a guarded/log";
    text(m.with_mounts_of_home(&m.scratch, guarded));
    m.arrive();
    let script = "for n in $(seq 50); do echo a >>log; ! true >log && ! true <>log || exit; done; wc -l <log";
    assert_eq!(text(native(&m.path(m.scratch.join("guarded")), script)), "50\n");
}

/// Others rotate, empty and write the log, and take it from its user.
fn strangers_change_a_log(m: &Mounted) {
    let user = linux::as_user::UserIds { uid: 1234, gid: 1234 };
    let append = |log: &Path| {
        let write = || File::options().append(true).create(true).open(log)?.write_all(b"line\n");
        user.act(write).expect("a thread").map_err(|error| error.kind())
    };
    for change in
        ["mv log old", "rm log", ": >log", "echo other >>log", "chmod 400 log", "chown 5 log", "chmod 700 ."]
    {
        let (here, away) = (folder(m, ":"), folder(m, ":"));
        let both = || assert_eq!(append(&m.path(away.join("log"))), append(&here.join("log")), "{change}");

        (0..20).for_each(|_| both());
        m.arrive();
        [&here, &away].iter().for_each(|folder| drop(text(native(folder, change))));
        m.arrive();
        (0..3).for_each(|_| both());
        m.arrive();
        assert_eq!(text(native(&away, SEEN)), text(native(&here, SEEN)), "{change}");
    }
}

/// Some of these changes of rights cross an open.
fn no_line_is_lost_whose_open_has_succeeded(m: &Mounted) {
    let top = folder(m, "touch log; chown 1234 log");
    let script =
        format!("{AS_USER} bash -c 'for n in $(seq 1000); do echo $n x >>log && echo $n x; done; true'");
    let written = std::thread::scope(|scope| {
        let guest = scope.spawn(|| text(native(&m.path(&top), &script)));
        for mode in [0o400, 0o600].into_iter().cycle().take_while(|_| !guest.is_finished()) {
            fs::set_permissions(top.join("log"), Permissions::from_mode(mode)).expect("set");
            std::thread::sleep(std::time::Duration::from_millis(if mode == 0o400 { 1 } else { 20 }));
        }
        guest.join().expect("ends")
    });
    m.arrive();
    assert!(fs::read_to_string(top.join("log")).expect("read") == written);
}

/// A program that makes files while it reads a small folder does not come upon them.
fn a_list_is_read_at_once(m: &Mounted) {
    // Older kernels ask for a page of entries at a time.
    let count = if linux::kernel::version() >= (6, 16) { 600 } else { 100 };
    let script = r#"perl -e 'opendir D, "."; /\d/ and rename $_, "$_.x" while $_ = readdir D'"#;
    compare(m, &format!("touch $(seq {count})"), script);
}

fn seen(file: &Path) -> Option<(u64, u32, u64, Vec<u8>)> {
    let found = fs::symlink_metadata(file).ok()?;
    Some((found.len(), found.mode(), found.nlink(), fs::read(file).unwrap_or_default()))
}

/// The guest removes one file after the other, while it and others change those that it comes to next.
fn changes_in_a_busy_folder_are_seen(m: &Mounted) {
    for has_strangers in [false, true] {
        let (top, mut dice) = (folder(m, FILES), dice(5));
        let mut names: Vec<_> =
            fs::read_dir(m.path(&top)).expect("listed").flatten().map(|it| it.file_name()).collect();
        names.sort();
        for three in names.windows(3) {
            let (what, is_guests) = (dice(60), !has_strangers || dice(2) == 0);
            let [next, other] =
                [1, 2].map(|n| if is_guests { m.path(&top) } else { top.clone() }.join(&three[n]));
            // An earlier change may have taken the file.
            let _ = match what {
                0 => fs::remove_file(next),
                1 => fs::rename(next, other),
                2 => fs::write(next, "other"),
                3 => fs::set_permissions(next, Permissions::from_mode(0o600)),
                4 => fs::remove_file(&other).and_then(|()| fs::hard_link(next, other)),
                5 => fs::remove_file(&next).and_then(|()| fs::create_dir(next)),
                _ => Ok(()),
            };
            m.arrive();
            let _ = fs::remove_file(m.path(top.join(&three[0])));
            let away: Vec<_> = three.iter().map(|name| seen(&m.path(top.join(name)))).collect();
            m.arrive();
            let at_home: Vec<_> = three.iter().map(|name| seen(&top.join(name))).collect();
            assert_eq!(away, at_home, "{three:?} after {what}, by the guest: {is_guests}");
        }
    }
}

fn a_busy_folder_can_be_shut(m: &Mounted) {
    let script = "for f in a/f[1-4]*; do test -s $f; : >$f.o; done; chmod 600 a; stat -c %s a/f5{0..9}; true";
    compare(
        m,
        &format!("mkdir a; chown 1234 a; cd a; {FILES}"),
        &format!("{AS_USER} bash -c '{script}' 2>&1"),
    );
}

/// A compiler checks its folder for temporary files, and a database syncs that of its journal.
fn rights_to_a_busy_folder_last_until_they_are_taken(m: &Mounted) {
    let user = linux::as_user::UserIds { uid: 1234, gid: 1234 };
    let turn = |folder: &Path| {
        let steps = || {
            let made = fs::write(folder.join("new"), "a").and_then(|()| fs::remove_file(folder.join("new")));
            let checked =
                nix::unistd::access(folder, nix::unistd::AccessFlags::W_OK).map_err(io::Error::from);
            [made, checked, File::open(folder).and_then(|folder| folder.sync_all())]
        };
        user.act(steps).expect("a thread").map(|step| step.map_err(|error| error.kind()))
    };
    for (change, is_guests) in
        [("chmod 333 .", true), ("chmod 555 .", true), ("chmod 700 .", false), ("chmod 333 .", false)]
    {
        let (here, away) = (folder(m, ":"), folder(m, ":"));
        let both = || assert_eq!(turn(&m.path(&away)), turn(&here), "{change}");

        (0..40).for_each(|_| both());
        text(native(&here, change));
        text(native(&if is_guests { m.path(&away) } else { away.clone() }, change));
        m.arrive();
        (0..3).for_each(|_| both());
    }
}

#[test]
fn scripts() {
    in_own_process!();
    for test in [
        programs_leave_the_same_files,
        opens_are_refused_as_at_home,
        strangers_change_a_log,
        no_line_is_lost_whose_open_has_succeeded,
        a_list_is_read_at_once,
        changes_in_a_busy_folder_are_seen,
        a_busy_folder_can_be_shut,
        rights_to_a_busy_folder_last_until_they_are_taken,
    ] {
        mounted(Join::Tcp, test);
    }
}
