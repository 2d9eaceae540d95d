//! Guests that change the rights, owners or times of many files get the results and errors that they
//! would get at home.

use crate::support::{Join, Mounted, mounted, native, text};
use std::path::PathBuf;

/// Ten folders. Some of them refuse what their neighbours take.
const TREE: &str =
    "for n in $(seq 10); do mkdir $n; (cd $n; touch $(seq 1 7 50) 5 7); done; chown -R 1234:1234 .
    chown 77:77 3/50 4/7; chmod 4755 5/50; chmod 2644 6/50; chmod 600 7/*5; ln 8/50 9/second; ln -s 50 9/link
    chattr +i 1/50; chattr +a 10/50; mount -o bind,ro 2/50 2/50";
const AS_USER: &str = "setpriv --reuid 1234 --regid 1234 --groups 4000";
const SEEN: &str = "find . -type f -printf '%p %m %U:%G %n %TY\\n' | sort";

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
        m.arrive();
        let script = format!("{{ {command} 2>&1; echo $?; }} | sort; {SEEN}");
        let (wanted, got) =
            (text(m.with_mounts_of_home(&here, &script)), text(native(&m.path(&away), &script)));
        let at_home = text(m.with_mounts_of_home(&away, SEEN));
        assert_eq!(got, wanted, "{command}");
        assert!(wanted.ends_with(&at_home), "{command}");
    }
}

#[test]
fn many_changes() {
    in_own_process!();
    mounted(Join::Tcp, results_and_errors_are_those_of_home);
}
