//! Blockers: whatever an image cannot carry is named, and the process never notices the look.

mod common;

use checkpoint::inspect::{Rules, inspect, inspect_tree};
use common::victim::Victim;
use linux::wait::kill;
use std::fs;
use std::process::Command;

/// Starts a program that runs `code`, and then sleeps.
fn prepared(code: &str) -> Victim {
    Victim::ready(&format!("{code}\ntell('ready'); time.sleep(60)\n"))
}

/// Starts a program that sleeps in the namespaces which these options of unshare(1) give it.
fn unshared(options: &[&str]) -> Victim {
    let sleeps = "import os, time; os.closerange(3, 65536); print('ready', flush=True); time.sleep(60)";
    let victim = Victim::start(Command::new("unshare").args(options).args(["python3", "-c", sleeps]));
    assert_eq!(victim.line(), "ready");
    victim
}

/// Starts a program, lets it get ready, and returns the blockers that are found.
fn refusals(code: &str, rules: Rules) -> Vec<String> {
    let victim = prepared(code);
    let before = victim.settled();
    let found = texts(victim.pid(), rules);
    // A sleeping process that was stopped, or asked anything, would have been on a CPU.
    assert_eq!(before, victim.settled(), "the process was disturbed");
    found
}

fn texts(pid: i32, rules: Rules) -> Vec<String> {
    let found = inspect(pid, rules).expect("looks");
    found.blockers.into_iter().map(|blocker| format!("{}: {}", blocker.kind, blocker.what)).collect()
}

/// Makes so many threads that those that differ are not found through `/proc`.
const CROWD: &str = "import threading\n\
                     for _ in range(80): threading.Thread(target=time.sleep, args=(60,), daemon=True).start()\n";

/// Code that has a new thread do something, and waits for that.
fn in_a_thread(act: &str) -> String {
    format!(
        "import threading\nready = threading.Event()\n\
         def work():\n  {act}; ready.set(); time.sleep(600)\n\
         threading.Thread(target=work, daemon=True).start(); assert ready.wait(240)\n"
    )
}

#[track_caller]
fn only(found: &[String], wanted: &str) {
    assert!(found.len() == 1 && found[0].contains(wanted), "{found:?} is not {wanted}");
}

#[track_caller]
fn refused(code: &str, wanted: &str) {
    only(&refusals(code, Rules::Homed), wanted);
}

#[test]
fn nothing_is_wrong_with_an_ordinary_program() {
    let code = "import threading, mmap\n\
                threading.Thread(target=time.sleep, args=(60,), daemon=True).start()\n\
                m = mmap.mmap(-1, 1 << 20)\n\
                f = open('/etc/passwd')\n";
    goes_along(code);
    can_be_saved(code);
}

#[track_caller]
fn goes_along(code: &str) {
    assert_eq!(refusals(code, Rules::Homed), Vec::<String>::new(), "{code}");
}

#[track_caller]
fn can_be_saved(code: &str) {
    assert_eq!(refusals(code, Rules::Standalone), Vec::<String>::new(), "{code}");
}

#[test]
fn sockets() {
    goes_along("import socket; s = socket.socket(); s.bind(('127.0.0.1', 0)); s.listen()");
    goes_along("import socket; s = socket.socket(); s.bind(('127.0.0.1', 0))");
    goes_along("import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('127.0.0.1', 0))");
    goes_along(
        "import socket; l = socket.socket(); l.bind(('127.0.0.1', 0)); l.listen()\n\
         c = socket.create_connection(l.getsockname()); s, _ = l.accept(); l.close()",
    );
    let with_child = "import os, socket; l = socket.create_server(('127.0.0.1', 0))\n\
                      if os.fork() == 0: libc.prctl(1, 15, 0, 0, 0); s = l.accept(); time.sleep(60)\n\
                      c = socket.create_connection(l.getsockname()); l.close()";
    // A connection to another process stays at home, also if its close waits.
    let lingers = "; c.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes([1, 0, 0, 0] * 2))";
    for more in ["", lingers] {
        let found = refusals(&format!("{with_child}{more}"), Rules::Homed);
        let is_named = found.iter().any(|text| text.contains("established TCP connection to 127.0.0.1:"));
        assert!(!is_named, "{found:?}");
    }
    goes_along(
        "import socket, os; s = socket.socket(socket.AF_UNIX); s.bind('\\0migckpt-test-%d' % os.getpid())",
    );
    goes_along("import socket; s = socket.socket(16, socket.SOCK_RAW, 0); s.bind((0, 0))");
    refused("import socket; s = socket.socket(16, socket.SOCK_RAW, 0); s.bind((0, 1))", "a netlink socket");
    // A pair goes along, and what was one. Of those whose other end somebody else has, only a stream can stay at home.
    for pair in ["a, b = socket.socketpair()", "a, b = socket.socketpair(); b.close()"] {
        goes_along(&format!("import socket; {pair}"));
    }
    let with_other = "import socket, subprocess, atexit; a, b = socket.socketpair()\n\
                      p = subprocess.Popen(['sleep', '60'], stdin=b); atexit.register(p.kill); b.close()\n\
                      libc.prctl(1, 15, 0, 0, 0)";
    let found = refusals(with_other, Rules::Homed);
    assert!(found.iter().all(|text| !text.contains("Unix")), "{found:?}");
    let found =
        refusals(&with_other.replace("socketpair()", "socketpair(type=socket.SOCK_SEQPACKET)"), Rules::Homed);
    assert!(found.iter().any(|text| text.contains("Unix")), "{found:?}");
}

#[test]
fn descriptors() {
    goes_along("f = libc.inotify_init1(0)");
    goes_along("import os; f = os.pidfd_open(os.getpid())");
    refused("import os; f = os.pidfd_open(os.getppid())", "a pidfd of process");
    goes_along("import os; a, b = os.openpty(); os.close(b)");
    goes_along("f = open('/proc/self/status')");
    refused("f = open('/proc/self/status', 'rb', 0); f.read(1)", "a file of the process file system");
    refused("f = open('/proc/1/status')", "a file of the process file system");
    refused("f = open('/proc/self/ns/net')", "a kernel file, net:");
    goes_along(
        "import os, select\nr, w = os.pipe(); p = select.epoll(); p.register(r); c = os.dup(r); os.close(r)",
    );
}

/// A limit must leave room for the stub, or the tracer must be able to lift the limit meanwhile.
#[test]
fn limits_without_room() {
    /// linux/capability.h.
    const CAP_SYS_RESOURCE: u32 = 24;
    let mask = linux::proc::status::Status::read(std::process::id() as i32).expect("status").mask("CapEff");
    let may_all = mask.expect("capabilities") >> CAP_SYS_RESOURCE & 1 == 1;
    let limited = |limit: &str, counted: &str, room: &str, hard: &str| {
        format!(
            "import resource\n\
             text = open('/proc/self/status').read()\n\
             used = int(text.split('{counted}:')[1].split()[0]) * 1024\n\
             resource.setrlimit(resource.{limit}, (used + {room}, {hard}))\n"
        )
    };
    for (limit, counted) in [("RLIMIT_AS", "VmSize"), ("RLIMIT_DATA", "VmData")] {
        let words = format!("({limit}) leaves");
        let tight = limited(limit, counted, "0", "used");
        for rules in [Rules::Homed, Rules::Standalone] {
            match may_all {
                true => assert_eq!(refusals(&tight, rules), Vec::<String>::new()),
                false => only(&refusals(&tight, rules), &words),
            }
        }
        for enough in
            [limited(limit, counted, "(8 << 20)", "used + (8 << 20)"), limited(limit, counted, "0", "-1")]
        {
            can_be_saved(&enough);
        }
    }
}

#[test]
fn threads_that_have_unshared() {
    let both = [(0x400, "has a descriptor table of its own"), (0x200, "has a working directory of its own")];
    for ((flag, words), crowd) in both.into_iter().flat_map(|one| [(one, ""), (one, CROWD)]) {
        let code = crowd.to_string() + &in_a_thread(&format!("libc.unshare({flag})"));
        refused(&code, words);
        // An image holds a thread's directory, but no second descriptor table.
        match flag {
            0x400 => only(&refusals(&code, Rules::Standalone), words),
            _ => can_be_saved(&code),
        }
    }
}

#[test]
fn threads_that_have_left_a_namespace() {
    if !nix::unistd::geteuid().is_root() {
        return skips::skip_this("needs root (namespaces)");
    }
    // The flags are CLONE_NEWNET, _NEWIPC, _NEWUTS, _NEWCGROUP, _NEWPID, _NEWTIME.
    let all = [
        (0x4000_0000u32, "net"),
        (0x0800_0000, "ipc"),
        (0x0400_0000, "uts"),
        (0x0200_0000, "cgroup"),
        (0x2000_0000, "pid"),
        (0x80, "time"),
    ];
    for ((flag, name), crowd) in all.into_iter().flat_map(|one| [(one, ""), (one, CROWD)]) {
        let code = crowd.to_string() + &in_a_thread(&format!("assert libc.unshare({flag}) == 0"));
        for rules in [Rules::Homed, Rules::Standalone] {
            only(&refusals(&code, rules), &format!("has left the {name} namespace of its process"));
        }
    }
    // A new mount namespace gives the thread a directory of its own too.
    let code = in_a_thread("assert libc.unshare(0x20000) == 0");
    only(&refusals(&code, Rules::Standalone), "has left the mnt namespace of its process");
    only(
        &refusals("libc.unshare(0x20000000)", Rules::Standalone),
        "its children will be in another pid namespace",
    );
    only(&refusals("libc.unshare(0x2000000)", Rules::Standalone), "it is in another cgroup namespace");
}

#[test]
fn one_of_many_threads() {
    can_be_saved(CROWD);
    goes_along(CROWD);
    if !nix::unistd::geteuid().is_root() {
        return skips::skip_this("needs root (namespaces)");
    }
    let with = |act: &str| CROWD.to_string() + &in_a_thread(act);
    let user = with("assert libc.syscall(117, 99, 99, 0) == 0");
    refused(&user, "has other credentials than the process (Uid)");
    can_be_saved(&user);
    let rights = with("assert libc.prctl(38, 1, 0, 0, 0) == 0");
    refused(&rights, "has other credentials than the process (NoNewPrivs)");
    let child = with("import subprocess; global p; p = subprocess.Popen(['sleep', '60'])");
    refused(&child, "it has child processes (");
}

#[test]
fn mappings() {
    // Memfds move with the subtree.
    let code = "import mmap; f = os.memfd_create('x'); os.truncate(f, 4096); m = mmap.mmap(f, 4096)";
    goes_along(code);
    let place = tempfile::tempdir().expect("a directory");
    let path = place.path().join("data");
    fs::write(&path, vec![0; 4096]).expect("writes");
    let open = format!("import mmap, os; f = os.open('{}', os.O_RDWR); ", path.display());
    let shared = format!("{open}m = mmap.mmap(f, 4096); os.close(f)");
    goes_along(&shared);
    let private = format!(
        "{open}m = mmap.mmap(f, 4096, mmap.MAP_PRIVATE); os.close(f); os.unlink('{}')",
        path.display()
    );
    can_be_saved(&private);
    let secret = "f = libc.syscall(447, 0); os.ftruncate(f, 4096) if f >= 0 else None";
    let found = refusals(secret, Rules::Standalone);
    assert!(found.is_empty() || found[0].contains("secret memory (memfd_secret)"), "{found:?}");
    let segment = "i = libc.shmget(0, 4096, 0o600); libc.shmat(i, None, 0); libc.shmctl(i, 0, None)";
    goes_along(segment);
}

#[test]
fn files_that_others_map_or_write() {
    let place = tempfile::tempdir().expect("a directory");
    let path = place.path().join("data");
    fs::write(&path, vec![0; 4096]).expect("writes");
    let open = format!("import mmap, os; f = os.open('{}', os.O_RDWR); ", path.display());
    let shared = format!("{open}m = mmap.mmap(f, 4096); os.close(f)");
    let reading = format!("f = open('{}')", path.display());
    let others = [
        (reading.clone(), "has open"),
        (format!("{open}m = mmap.mmap(f, 4096, prot=mmap.PROT_READ); os.close(f)"), "maps as well"),
        (open, "has open to be written"),
    ];
    for (other, words) in others {
        let other = prepared(&other);
        let found = refusals(&shared, Rules::Homed);
        only(&found, &format!("mapped shared and writable, which process {} {words}", other.pid()));
    }
    // A process that merely reads a mapped file is in nobody's way.
    let _other = prepared(&shared);
    goes_along(&reading);
}

#[test]
fn relatives() {
    let code = "import subprocess; p = subprocess.Popen(['sleep', '60'], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)\n\
                import atexit; atexit.register(p.kill)\n\
                libc.prctl(1, 15, 0, 0, 0)";
    let victim = Victim::python(&format!("{code}\ntell(p.pid); time.sleep(60)\n"));
    let child: i32 = victim.line().parse().expect("a PID");
    only(&texts(victim.pid(), Rules::Homed), &format!("child processes ({child})"));
    assert_eq!(texts(child, Rules::Homed), Vec::<String>::new());
    let _ = kill(child, libc::SIGKILL);
}

#[test]
fn shared_memory_with_a_relative() {
    let code = "import mmap, os\nm = mmap.mmap(-1, 4096)\nm[0] = 1\nchild = os.fork()\n\
                if not child: libc.prctl(1, 9, 0, 0, 0); tell(os.getpid()); time.sleep(60)\n\
                time.sleep(60)\n";
    let victim = Victim::python(code);
    let child: i32 = victim.line().parse().expect("a PID");
    only(&texts(child, Rules::Homed), &format!("shares anonymous memory with process {}", victim.pid()));
}

#[test]
fn locks() {
    let place = tempfile::tempdir().expect("a directory");
    let path = place.path().join("lock");
    let open = format!("import fcntl; f = open('{}', 'w'); ", path.display());
    let lease = |kind| {
        let reopen = format!("g = os.open('{}', os.O_RDONLY); f.close()", path.display());
        format!("{open}{reopen}; fcntl.fcntl(g, fcntl.F_SETLEASE, fcntl.{kind})")
    };
    refused(&lease("F_WRLCK"), "a lease (write)");
    goes_along(&lease("F_RDLCK"));
    // The lock stays with the file that is open at home, and can be taken again where an image is restored.
    for rules in [Rules::Homed, Rules::Standalone] {
        for lock in ["flock(f, fcntl.LOCK_SH)", "lockf(f, fcntl.LOCK_EX)"] {
            assert_eq!(refusals(&format!("{open}fcntl.{lock}"), rules), Vec::<String>::new());
        }
    }
    let with_other = format!(
        "{open}fcntl.flock(f, fcntl.LOCK_SH)\nos.set_inheritable(f.fileno(), True)\n\
         import subprocess, atexit; p = subprocess.Popen(['sleep', '60'], close_fds=False); atexit.register(p.kill)\n\
         libc.prctl(1, 15, 0, 0, 0); tell(p.pid); time.sleep(60)"
    );
    let victim = Victim::python(&with_other);
    let other: i32 = victim.line().parse().expect("a PID");
    let found = texts(victim.pid(), Rules::Standalone);
    let wanted = format!("together with process {other}");
    assert!(
        found.iter().any(|text| text.contains("it holds a lock on") && text.contains(&wanted)),
        "{found:?}"
    );
    let _ = kill(other, libc::SIGKILL);
}

#[test]
fn kernel_states() {
    let filter = "class Program(ctypes.Structure): _fields_ = [('n', ctypes.c_ushort), ('p', ctypes.c_void_p)]\n\
                  allow = (ctypes.c_ulong * 1)(0x7fff0000 << 32 | 6)\n\
                  libc.prctl(38, 1, 0, 0, 0)\n\
                  assert libc.prctl(22, 2, ctypes.byref(Program(1, ctypes.addressof(allow))), 0, 0) == 0";
    can_be_saved(filter);
    goes_along(filter);
    let found = texts_of_zombie();
    only(&found, "a zombie");
    // Process 2 is a kernel thread wherever this is the first PID namespace.
    if let Ok(name) = fs::read_to_string("/proc/2/comm")
        && name.trim() == "kthreadd"
    {
        let found = inspect(2, Rules::Homed).expect("looks");
        assert!(found.blockers[0].what.contains("a thread of the kernel"));
    }
}

fn texts_of_zombie() -> Vec<String> {
    let mut child = Command::new("true").spawn().expect("starts");
    let pid = child.id() as i32;
    common::wait::await_state(pid, 'Z');
    let found = inspect(pid, Rules::Homed).expect("looks");
    child.wait().expect("waits");
    found.blockers.into_iter().map(|blocker| blocker.what).collect()
}

#[test]
fn namespaces() {
    let victim = unshared(&["--net", "--uts"]);
    assert_eq!(texts(victim.pid(), Rules::Homed), Vec::<String>::new());
    let found = texts(victim.pid(), Rules::Standalone);
    assert!(found.len() == 2 && found.iter().all(|text| text.starts_with("namespace: ")), "{found:?}");
}

/// A time namespace is no more than an offset of the clocks. But all processes of a family must have the same clocks.
#[test]
fn time_namespaces() {
    let victim = unshared(&["--time", "--monotonic", "1000000"]);
    assert_eq!(texts(victim.pid(), Rules::Standalone), Vec::<String>::new());
    let code = "import os\nown = os.open('/proc/self/ns/time', os.O_RDONLY)\n\
                if libc.unshare(0x80): raise OSError('unshare')\n\
                with open('/proc/self/timens_offsets', 'w') as f: f.write('monotonic 1000 0\\n')\n\
                if os.fork() == 0: libc.prctl(1, 9); time.sleep(60)\n\
                if libc.setns(own, 0x80): raise OSError('setns')\nos.close(own)\n";
    let victim = prepared(code);
    for rules in [Rules::Standalone, Rules::Homed] {
        let found = inspect_tree(victim.pid(), rules, &[]).expect("looks");
        let found: Vec<String> =
            found.into_iter().flat_map(|(_, one)| one.blockers).map(|blocker| blocker.what).collect();
        let wanted = format!("its clocks are not those of process {}", victim.pid());
        assert!(found.iter().any(|what| what.contains(&wanted)), "{found:?}");
    }
}

#[test]
fn a_timer_on_the_time_of_another_process() {
    // The event is a `struct sigevent`: value, signal, SIGEV_NONE.
    let code = "import os, struct\nevent = ctypes.create_string_buffer(struct.pack('qii', 0, 0, 1).ljust(64, b'\\0'))\n\
                made = ctypes.c_int()\n\
                clock = (~WHOSE << 3) | 2\n\
                if libc.syscall(222, clock, event, ctypes.byref(made)): raise OSError('timer_create')";
    for rules in [Rules::Standalone, Rules::Homed] {
        let other = std::process::id().to_string();
        only(
            &refusals(&code.replace("WHOSE", &other), rules),
            &format!("counts the CPU time of process {other}"),
        );
        assert_eq!(refusals(&code.replace("WHOSE", "os.getpid()"), rules), Vec::<String>::new());
    }
}

/// TCP and UDP sockets that an image does not carry.
#[test]
fn internet_sockets_of_images() {
    let refused = |code: &str, wanted: &str| {
        let code = format!("import socket, struct\nTCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM\n{code}");
        only(&refusals(&code, Rules::Standalone), wanted);
    };
    let holder = Victim::python(
        "import socket\nl = socket.socket(); l.bind(('127.0.0.1', 0)); l.listen(); tell(l.getsockname()[1])\n\
         s, _ = l.accept(); s.send(b'accepted'); time.sleep(60)\n",
    );
    let theirs: u16 = holder.line().parse().expect("a port");
    let who = format!("process {} (python3)", holder.pid());
    let client = format!("import socket\nc = socket.create_connection(('127.0.0.1', {theirs})); c.recv(8)");
    let found = refusals(&client, Rules::Standalone);
    only(&found, &format!(", connected to {who}"));
    assert_eq!(found[0].matches(&format!("127.0.0.1:{theirs}")).count(), 1, "{found:?} says it twice");
    refused(
        "u = socket.socket(type=UDP); u.setsockopt(0, socket.IP_MULTICAST_IF, socket.inet_aton('127.0.0.1'))\n\
         u.setsockopt(0, socket.IP_ADD_MEMBERSHIP, socket.inet_aton('239.1.2.3') + socket.inet_aton('127.0.0.1'))",
        "a member of the group 239.1.2.3",
    );
    refused("u = socket.socket(type=UDP); u.bind(('127.0.0.1', 0)); u.setsockopt(17, 100, 2)", "UDP_ENCAP");
    refused("u = socket.socket(type=UDP); u.setsockopt(17, 1, 1)", "UDP_CORK");
    refused(
        "u = socket.socket(type=UDP); u.connect(('127.0.0.1', 1)); u.send(b'x'); time.sleep(0.1)",
        "which has an error to tell",
    );
    refused(
        "l = socket.socket(); l.bind(('127.0.0.1', 0)); l.listen(0); wait = socket.create_connection(l.getsockname())\n\
         c = socket.socket(); c.setblocking(False); c.connect_ex(l.getsockname()); time.sleep(0.1)",
        "which is being connected to 127.0.0.1:",
    );
    refused(
        "l = socket.socket(); l.bind(('127.0.0.1', 0)); l.listen(); c = socket.create_connection(l.getsockname())\n\
         c.send(b'early'); time.sleep(0.1)",
        "whose connection is not accepted yet and has data in it",
    );
    refused(
        "l = socket.socket(); l.bind(('127.0.0.1', 0)); l.listen(); c = socket.create_connection(l.getsockname())\n\
         c.close(); time.sleep(0.1)",
        "where a connection from 127.0.0.1:",
    );
    refused("s = socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)", "raw IP");
}
