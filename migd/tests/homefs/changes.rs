//! Guests that change the rights, owners or times of many files: they seldom wait, and get the results and errors that they
//! would get at home.

use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;

use crate::support::{Join, Mounted, SENT, mounted, native, text};
use homefs::abi::op;

/// Ten folders of 100 files. Some of them refuse what their neighbours take.
const TREE: &str = "for n in $(seq 10); do mkdir $n; (cd $n; touch $(seq 100)); done; chown -R 1234:1234 .
    chown 77:77 3/50 4/7; chmod 4755 5/50; chmod 2644 6/50; chmod 600 7/*5; ln 8/50 9/second; ln -s 50 9/link
    chattr +i 1/50; chattr +a 10/50; mount -o bind,ro 2/50 2/50";
const AS_USER: &str = "setpriv --reuid 1234 --regid 1234 --groups 4000";
const SEEN: &str = "find . -type f -printf '%p %m %U:%G %n %TY\\n' | sort";

/// Number of changes that were answered early, since the last call.
fn sent_ahead(m: &Mounted) -> u64 {
    m.arrive();
    std::mem::take(&mut *SENT.lock().expect("no panic holds it"))
        .get(&op::SETATTR_AHEAD)
        .copied()
        .unwrap_or(0)
}

/// Makes the tree on a mount of its own, with which its immutable files go.
fn tree(m: &Mounted, name: &str) -> PathBuf {
    let script =
        format!("set -e; mkdir {name}; mount -t tmpfs -o size=4g,mode=755 tree {name}; cd {name}; {TREE}");
    text(m.with_mounts_of_home(&m.scratch, &script));
    m.scratch.join(name)
}

fn results_and_errors_are_those_of_home(m: &Mounted) {
    let commands = [
        "chmod -R go+w .".to_string(),
        "chown -R 5:6 .".into(),
        "find . -type f -exec touch -d 2001-02-03 {} +".into(),
        "touch -d 2001-02-03 7/*; cp -a 7/. 1; cp -a 7/. 3; cp -p 5/* 6".into(),
        "install -m 751 -o 5 -t 3 7/*; install -m 4711 -t 5 7/*".into(),
        format!("{AS_USER} cp -p 7/* 3"),
        format!("{AS_USER} chmod -R g+w ."),
        format!("{AS_USER} chgrp -R 4000 ."),
        format!("{AS_USER} chgrp -R 79 ."),
    ];
    for (n, command) in commands.iter().enumerate() {
        let [here, away] = ["here", "away"].map(|name| tree(m, &format!("{name}{n}")));
        sent_ahead(m);
        let script = format!("{{ {command} 2>&1; echo $?; }} | sort; {SEEN}");
        let (wanted, got) =
            (text(m.with_mounts_of_home(&here, &script)), text(native(&m.path(&away), &script)));
        let (early, at_home) = (sent_ahead(m), text(m.with_mounts_of_home(&away, SEEN)));
        assert_eq!(got, wanted, "{command}");
        assert!(wanted.ends_with(&at_home), "{command}");
        assert!(if command.ends_with("79 .") { early == 0 } else { early > 50 }, "{early} of {command}");
    }
}

/// The mount becomes read-only behind the precedent.
fn a_late_refusal_is_told(m: &Mounted) {
    let top = tree(m, "refusing").join("8");
    let folder = File::open(m.path(&top)).expect("opened");
    let change = |n: u32| {
        let file = format!("/proc/self/fd/{}/{n}", folder.as_raw_fd());
        fs::metadata(&file).and_then(|_| fs::set_permissions(&file, Permissions::from_mode(0o600)))
    };
    sent_ahead(m);
    let next =
        (1..=45).find(|&n| change(n).map(|()| sent_ahead(m)).expect("changed") > 0).expect("one is early")
            + 1;
    text(m.with_mounts_of_home(&m.scratch, "mount -o remount,bind,ro refusing"));
    // The first change after that may still seem to succeed.
    drop(change(next));
    m.arrive();
    assert_eq!(change(next + 1).map_err(|error| error.raw_os_error()), Err(Some(libc::EROFS)));
    let seen = fs::metadata(m.path(top.join(next.to_string()))).expect("there");
    assert_eq!(seen.mode() & 0o777, 0o644);
}

#[test]
fn many_changes() {
    in_own_process!();
    for test in [results_and_errors_are_those_of_home, a_late_refusal_is_told] {
        mounted(Join::Tcp, test);
    }
}
