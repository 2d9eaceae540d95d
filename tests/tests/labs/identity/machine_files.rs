//! Tests what guests find in `/proc` and `/dev`, and of the network's devices: the answers of home, whichever program
//! asks.

use crate::steps::{expect_at, go_on, move_at, pass_at, start, tour, toured};
use systest::lab::wait_until;
use systest::skip;

/// Questions of a script, each with the node on which it is answered. `$OTHER` is a process outside of the job.
const QUESTIONS: [(&str, &str); 23] = [
    ("hostname; getent ahosts localhost", "node2"),
    ("[ -d /proc/$OTHER ] && echo lives", "node1"),
    ("[ -d /proc/4000000 ] || echo dead; true & wait; [ -d /proc/$$ ] && echo lives", "node2"),
    ("read name </proc/$OTHER/comm; echo $name", "node1"),
    ("cd /; cat proc/../proc/1/comm; cd /srv/jobs", "node1"),
    ("pgrep -cxf 'sleep 4321'; ps -o args= -p $OTHER", "node1"),
    ("set -- /proc/[0-9]*; echo \" $* \" | grep -c \" /proc/$OTHER \"", "node1"),
    ("cat /proc/mounts /srv/bin/mounts /proc/$$/mountinfo /proc/self/cgroup | cksum", "node2"),
    ("df --output=source,target /run /srv; mountpoint /srv; find /srv -maxdepth 0 -printf '%F\\n'", "node2"),
    ("stat -f -c '%T %b %l' /proc /usr/nothing /usr/nothing /selinux /usr/bin 2>&1; nproc --all", "node2"),
    ("cut -d: -f1 /proc/net/dev; cat /proc/sys/kernel/random/boot_id", "node2"),
    ("head -n 1 /proc/net/tcp", "node1"),
    ("cat /proc/$$/oom_score_adj /proc/self/comm /dev/stdin </dev/null; readlink /proc/$$/cwd", "node2"),
    ("[ -e /dev/nothing ] || echo missing; ls -l /dev/null | cut -c 1-10", "node2"),
    ("[ -c /dev/fuse ] && echo there", "node1"),
    ("ls /dev | grep -cx fuse", "node1"),
    ("mkdir /dev/fuse 2>&1", "node1"),
    ("logger --rfc5424 --no-act -n 127.0.0.1 -s said 2>&1 | grep -c 'timeQuality.*said'", "node2"),
    ("hostname -I", "node2"),
    ("ip -brief link", "node1"),
    ("ss -xH src @nobody; ip route", "node1"),
    ("/usr/bin/python3 -c 'import socket; print(socket.if_nameindex())'", "node2"),
    ("/usr/bin/python3 -c 'import socket; print(socket.if_nametoindex(\"eth0\"))'", "node2"),
];

#[test]
fn a_script_gets_the_answers_of_home() {
    let lab = still_lab!(3);
    let _outsider = lab.start("node1", "exec sleep 4321");
    lab.sh("node1", "mkdir /srv/bin; ln -s ../../proc/self/mounts /srv/bin").ok();
    let steps: String = QUESTIONS
        .iter()
        .enumerate()
        .map(|(step, (question, _))| format!("step {step}; {question}\n"))
        .collect();
    let other = lab.until("node1", "pgrep -xf 'sleep 4321'");
    let script = format!("cd /srv/jobs; OTHER={other}{steps}step {}", QUESTIONS.len());
    lab.put("asks", script);
    let wanted = lab.sh("node1", "step() { :; }; . /srv/asks").ok();
    // The children of dash hold their parent up, and those of bash do not.
    for shell in ["dash", "bash"] {
        let step = "step() { : > $1; until [ -e $1.on ]; do sleep 0.02; done; }";
        let job = lab.start("node1", &format!("mosrun -J away {shell} -c '{step}; . /srv/asks'"));
        let mut at = "node1";
        for (step, (_, next)) in QUESTIONS.into_iter().chain([("", "")]).enumerate() {
            expect_at(&lab, &step.to_string(), at);
            if at == "node1" {
                lab.migrate("away", "node2");
            }
            go_on(&lab, &step.to_string());
            at = next;
        }
        assert_eq!(job.end().ok(), wanted, "{shell}");
        lab.sh("node1", "rm /srv/jobs/*").ok();
    }
    wait_until("the sandboxes to end", || lab.sh("node2", "pgrep -f '[s]hepherd host'").status == 1);
    let log = lab.log("node2");
    assert!(!log.contains("ERROR"), "{log}");
}

/// Keeps files of `/proc` open, as programs do that watch themselves, and then needs its home.
const WATCHES_ITSELF: &str = r#"
wait("0")
own, memory, mounts = (open("/proc/" + name, "rb", 0) for name in ("self/stat", "meminfo", "mounts"))
files, first = os.open("/proc/self/fd", os.O_RDONLY), memory.read(4) + mounts.read(1)
wait("open")
listed = str(os.getppid()) in os.listdir("/proc")
wait("home")
print(listed, int(own.read().split()[0]) == os.getpid(), str(own.fileno()) in os.listdir(files))
print(first[:4] + memory.read(5), first[4:] + mounts.read() == open("/proc/mounts", "rb").read())
"#;

#[test]
fn other_open_files_of_proc_go_home_and_nowhere_else() {
    let lab = still_lab!(3);
    let job = start(&lab, WATCHES_ITSELF);
    tour(&lab, &["node2"]);
    expect_at(&lab, "open", "node2");
    lab.sh("node1", "migrate job:away node3").fails(4, "/proc/meminfo");
    go_on(&lab, "open");
    pass_at(&lab, "home", "node1");
    assert_eq!(job.end().ok(), "True True True\nb'MemTotal:' True\n");
}

/// Does what Bun and Julia do: it watches its memory, and writes code through `mem`.
const RUNTIME: &str = include_str!("../../../programs/identity/machine_files/runtime.py");

#[test]
fn files_of_proc_that_runtimes_keep_open_go_along() {
    if linux::process_vm::only_tracers_force() {
        return skip("this kernel lets no program write its code through /proc");
    }
    let lab = still_lab!(3);
    let ways = ["node2", "node1", "node2", "node3", "node1"].map(|to| format!("{to} --post-copy"));
    toured(&lab, RUNTIME, &ways.each_ref().map(String::as_str));
}

/// Signals interrupt each wait at the gate, and other processes are killed on their way through it.
const DISTURBED: &str = include_str!("../../../programs/identity/machine_files/disturbed.py");

#[test]
fn signals_do_not_disturb_the_way_to_proc() {
    let lab = still_lab!(3);
    let job = start(&lab, DISTURBED);
    for step in ["0", "1", "2", "3"] {
        move_at(&lab, step, "node1", "node2");
    }
    assert_eq!(job.end().ok(), "0 1 \n".repeat(4));
}
