//! Tests guests that look at files again and again, most of them by the stat cache of their host. They must see what a program at
//! home sees.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};
use systest::lab::{Lab, wait_until};

/// Prints the value of each line of its input. `look` gives all that stat(2) tells but the time of the last access.
const LOOKER: &str = include_str!("../../../programs/files/lookers/looker.py");

/// Files that nothing changes, on two file systems, and one folder for each change.
const FILES: &str = "cd /srv && mkdir -p rest/0 rest/other && mount -t tmpfs other rest/other &&
    for n in $(seq 0 99); do seq $n >rest/0/$n; seq $n >rest/other/$n; ln -s 0/$n rest/$n; done &&
    mkfifo rest/fifo && ln -s nothing rest/lost && chown 7:9 rest/0/1 && chmod 4751 rest/0/2 &&
    for n in $(seq 0 19); do mkdir -p w$n/d; echo old >w$n/d/f; done";

/// The looker, with pipes from and to this test.
struct Looker {
    child: Child,
    said: BufReader<ChildStdout>,
}

impl Looker {
    fn start(lab: &Lab, how: &str) -> Looker {
        let mut command = lab.command("node1", &format!("cd /srv && exec {how} python3 looker.py"));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("started");
        let mut looker = Looker { said: BufReader::new(child.stdout.take().expect("a pipe")), child };
        looker.ask("0");
        looker
    }

    fn ask(&mut self, question: &str) -> String {
        writeln!(self.child.stdin.as_ref().expect("a pipe"), "{question}").expect("asked");
        self.hear()
    }

    fn hear(&mut self) -> String {
        let mut answer = String::new();
        assert_ne!(self.said.read_line(&mut answer).expect("read"), 0, "the looker has ended");
        answer.trim().to_string()
    }

    /// Waits until the looker needs nobody for the attributes of a file.
    fn await_stat_cache(&mut self, path: &str) {
        let question = format!("is_quick('{path}') and has_board()");
        wait_until(&format!("answers from the stat cache about {path}"), || self.ask(&question) == "True");
    }
}

impl Drop for Looker {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        // The lab's end takes a looker that goes on.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// A lab, a looker at home, and one on node 2.
fn lookers(options: &str) -> (Lab, Looker, Looker) {
    let lab = Lab::still(3, &[]);
    lab.put("looker.py", LOOKER);
    lab.sh("node1", FILES).ok();
    let (home, away) = (Looker::start(&lab, ""), Looker::start(&lab, &format!("mosrun -J looker {options}")));
    lab.migrate("looker", "node2");
    (lab, home, away)
}

#[test]
fn the_stat_cache_tells_what_home_would_and_each_change_at_once() {
    require_labs!();
    require_linux!(6, 6, "times of birth in FUSE");
    let (lab, mut home, mut away) = lookers("");
    away.await_stat_cache("rest/other/5");
    for _ in 0..3 {
        assert_eq!(away.ask("walk()"), home.ask("walk()"));
    }
    wait_until("answers to syscall(3)", || away.ask("is_quick('rest/0/7', by_number)") == "True");
    assert_eq!(away.ask("by_number('rest/0/7')"), home.ask("by_number('rest/0/7')"));
    lab.sh("node1", "cd /srv && ln w7/d/f w7/other && mkdir w8/bound && mount --bind w8/d w8/bound").ok();
    let changes = [
        "echo more >>d/f",
        "printf new 1<>d/f",
        "chmod 600 d/f",
        "rm d/f",
        "echo new >new && mv new d/f",
        "mv d gone && mkdir d && echo new >d/f",
        "ln d/f link",
        "echo more >>other",
        "echo more >>bound/f",
        "mount -t tmpfs over d",
    ];
    for (number, change) in changes.into_iter().enumerate() {
        away.await_stat_cache(&format!("w{number}/d/f"));
        away.ask(&format!("look('w{number}/bound/f')"));
        let question = format!("look('w{number}/d/f'), look('w{number}/d')");
        let before = away.ask(&question);
        lab.sh("node1", &format!("cd /srv/w{number} && {change}")).ok();
        let now = home.ask(&question);
        assert_ne!(now, before, "{change}");
        // Home hears of a mount from a thread of its own.
        if change.starts_with("mount") {
            wait_until("the mount", || away.ask(&question) == now);
        }
        assert_eq!(away.ask(&question), now, "{change}");
    }
    let own_changes = [
        "os.write(os.open('F', os.O_WRONLY), b'new')",
        "os.truncate('F', 1)",
        "os.utime('F', (5, 5))",
        "os.unlink('F')",
        "os.rename('F', 'F2')",
    ];
    for (number, change) in (10..).zip(own_changes) {
        let path = format!("w{number}/d/f");
        away.await_stat_cache(&path);
        let seen = away.ask(&format!("({}, look('{path}'))[1]", change.replace('F', &path)));
        assert_eq!(seen, home.ask(&format!("look('{path}')")), "{change}");
    }
}

#[test]
fn a_guest_leaves_the_stat_cache_behind_and_gets_the_next_one() {
    require_labs!();
    require_linux!(6, 2, "paths without a request");
    let (lab, mut home, mut away) = lookers("");
    let way = ["node2", "home", "node2", "node3", "node2", "home", "node3"];
    for (number, (from, to)) in way.into_iter().zip(&way[1..]).enumerate() {
        let path = format!("w{number}/d/f");
        if from != "home" {
            away.await_stat_cache(&path);
        }
        lab.migrate("looker", to);
        lab.sh("node1", &format!("echo more >>/srv/{path}")).ok();
        let question = format!("has_board(), look('{path}'), walk()");
        assert_eq!(away.ask(&question), home.ask(&question), "on {to}");
    }
    // Threads are in the middle of the stat cache's code when they are frozen.
    away.ask("(wrong := walk_on(set(looks())))");
    for to in ["node2", "node3", "home", "node3"].into_iter().cycle().take(12) {
        lab.migrate("looker", to);
        if to != "home" {
            wait_until("the stat cache", || away.ask("has_board()") == "True");
        }
    }
    assert_eq!(away.ask("wrong"), "[]");
}

#[test]
fn a_child_has_its_parents_stat_cache_and_goes_home_without_it() {
    require_labs!();
    require_linux!(6, 2, "paths without a request");
    let (lab, _, mut away) = lookers("");
    away.await_stat_cache("w0/d/f");
    let child = "(has_board(), open('go').read(), has_board(), look('w0/d/f')[0][6])";
    lab.sh("node1", "mkfifo /srv/go").ok();
    away.ask(&format!("os.fork() or os._exit(print({child}, flush=True) or 0)"));
    lab.migrate("looker", "home");
    lab.sh("node1", "cd /srv && echo more >>w0/d/f && printf x >go").ok();
    assert_eq!(away.hear(), "(True, 'x', False, 9)");
}

#[test]
fn a_guest_that_only_looks_at_an_open_file_sees_each_change() {
    require_labs!();
    let (lab, _, mut away) = lookers("");
    away.ask("(log := os.open('w0/d/f', os.O_RDONLY))");
    for (length, look) in
        [(4, "os.fstat(log).st_size"), (6, "os.fstat(log).st_size"), (8, "len(os.pread(log, 99, 0))")]
    {
        // No word of home's comes between the first look and the change.
        let wait = format!("next(n for n in iter(lambda: {look}, None) if n > {length} or is_late())");
        writeln!(away.child.stdin.as_ref().expect("a pipe"), "print(flush=True) or {wait}").expect("asked");
        away.hear();
        lab.sh("node1", "sleep 0.1; echo x >>/srv/w0/d/f").ok();
        assert_eq!(away.hear(), (length + 2).to_string());
    }
}

#[test]
fn a_mapping_for_reading_follows_its_file() {
    require_labs!();
    let (lab, _, mut away) = lookers("");
    let map = |number| {
        format!("maps.append(mmap.mmap(os.open('w{number}/d/f', os.O_RDONLY), 0, prot=mmap.PROT_READ))")
    };
    // One mapping comes with a move, and one is made away.
    away.ask(&map(0));
    lab.migrate("looker", "node3");
    away.ask(&map(1));
    for (old, new) in [("old", "one"), ("one", "two")] {
        let mut has =
            |text: &str| away.ask("b' '.join(map[:3] for map in maps).decode()") == format!("{text} {text}");
        assert!(has(old));
        lab.sh("node1", &format!("cd /srv && printf {new} 1<>w0/d/f && printf {new} 1<>w1/d/f")).ok();
        wait_until("the new bytes", || has(new));
    }
}

/// A reader of a database maps more than the file has, and learns of new pages by the old ones.
#[test]
fn a_mapping_for_reading_reaches_what_another_program_appends() {
    require_labs!();
    let (lab, _, mut away) = lookers("");
    away.ask("setattr(call := ctypes.CDLL(None).mmap, 'restype', ctypes.c_void_p)");
    away.ask("(at := call(None, 8192, mmap.PROT_READ, mmap.MAP_SHARED, os.open('w0/d/f', os.O_RDONLY), 0))");
    assert_eq!(away.ask("ctypes.string_at(at, 3)"), "b'old'");
    lab.sh("node1", "cd /srv && printf far | dd of=w0/d/f bs=4096 seek=1 && printf new 1<>w0/d/f").ok();
    wait_until("the new bytes", || away.ask("ctypes.string_at(at, 3)") == "b'new'");
    assert_eq!(away.ask("ctypes.string_at(at + 4096, 3)"), "b'far'");
}

#[test]
fn a_checkpoint_has_no_stat_cache() {
    require_labs!();
    require_linux!(6, 2, "paths without a request");
    let (lab, mut home, mut away) = lookers("-A 1h -C /srv/c");
    for _ in 0..2 {
        away.await_stat_cache("w0/d/f");
        lab.sh("node1", "mosctl checkpoint job:looker").ok();
    }
    lab.verb("kill", &["node2"]).ok();
    lab.await_restart();
    lab.sh("node1", "echo more >>/srv/w0/d/f").ok();
    let question = "has_board(), look('w0/d/f'), walk()";
    assert_eq!(away.ask(question), home.ask(question));
}
