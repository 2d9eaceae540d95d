//! Moves programs that walk through directories by open descriptors and `..`, in the middle of their walk. They must
//! see, and leave, the same as at home.

use crate::steps;
use std::fs;
use std::time::Duration;
use systest::lab::{Lab, Ran, Running, wait_until};
use systest::skip;

/// Number of moves that each program has to go through.
const MOVES: usize = 5;

/// Moves a job round and round until it has moved so often, or has ended. Returns the number of moves, and the words of
/// a refusal, if there was one.
fn move_about(lab: &Lab, running: &mut Running, job: &str, moves: usize) -> (usize, Option<String>) {
    let (mut done, mut refused) = (0, None);
    for to in ["node2", "node3", "home", "node3", "node2", "home"].iter().cycle() {
        if done == moves || !running.runs() {
            break;
        }
        let ran = lab.sh("node1", &format!("migrate job:{job} {to}"));
        match ran.status {
            0 => done += 1,
            4 => refused = Some(ran.stderr),
            // The job may have ended just before.
            _ => assert!(!running.runs() || has_ended(&ran), "{}", ran.stderr),
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    (done, refused)
}

fn has_ended(ran: &Ran) -> bool {
    ["no such job", "no job", "no process", "ended", "it is at home already"]
        .iter()
        .any(|words| ran.stderr.contains(words))
}

fn lines(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

#[test]
fn open_directories_are_as_at_home() {
    let lab = still_lab!(3);
    lab.put("jobs/walker", include_str!("../../../programs/files/walkers/walker.py"));
    lab.sh("node1", "mkdir /srv/said /srv/jobs/w").ok();
    let said = lab.srv("node1", "said");
    // Both runs walk through the same directories, so that these have the same inode numbers.
    let walk = |how: &str| {
        let running = lab.start("node1", &format!("cd /srv/jobs/w && {how} python3 ../walker /srv/said"));
        wait_until("the walker", || said.join("ready").exists());
        running
    };
    let stop = |running: Running| {
        fs::write(said.join("stop"), b"").expect("written");
        let output = running.end().ok();
        for name in ["stop", "ready"] {
            fs::remove_file(said.join(name)).expect("removed");
        }
        output
    };
    let at_home = stop(walk(""));
    let mut away = walk("mosrun -J walker");
    lab.await_job("node1", "walker");
    assert_eq!(move_about(&lab, &mut away, "walker", 8), (8, None));

    assert_eq!(lines(&stop(away)), lines(&at_home));
}

/// Goes from folder to folder all the time, and says where it was not where it had gone.
const RESTLESS: &str = include_str!("../../../programs/files/walkers/restless.py");

#[test]
fn a_folder_entered_during_a_move_is_where_the_program_goes_on() {
    let lab = still_lab!(3);
    lab.put("jobs/restless", RESTLESS);
    let running = lab.start_job("restless", "cd /srv/jobs && mosrun -J restless python3 restless");
    for to in ["node2", "node3", "node2", "node3", "home"].iter().cycle().take(15) {
        lab.migrate("restless", to);
    }
    lab.put("jobs/stop", b"");
    assert_eq!(running.end().ok(), "");
}

/// The tree through which the programs walk, the same each time: names of all kinds, links, closed files, and enough
/// files to catch a program in the middle.
const TREE: &str = include_str!("../../../programs/files/walkers/tree.py");

/// Passes on a program's output a little at a time, so that the program has to wait with most of its work still to do.
const SLOWLY: &str = "
import os, sys, time
while data := os.read(0, 4096):
    sys.stdout.buffer.write(data); sys.stdout.flush(); time.sleep(0.1)
";

/// Lists everything that a program has left: names, types, permissions, links and contents.
const LEFT: &str = "cd /srv/jobs && for d in w x; do test -e $d && find $d -printf '%p %y %m %s %l %n\\n' | sed 's/ d \\([0-9]*\\) [0-9]*/ d \\1/' \
                    | LC_ALL=C sort -z; done; find w x -type f -print0 2>/dev/null | LC_ALL=C sort -z | xargs -0r sha256sum | sha256sum";

/// The kind of a program.
#[derive(Clone, Copy, PartialEq)]
enum Does {
    /// The program only reads, so it finds the very same tree, with the same inode numbers.
    Reads,
    Writes,
}

/// Runs a command unmoved and moved. Output, errors, status and everything that is left must be the same.
fn leaves_the_same(program: &str, does: Does, command: &str) {
    let lab = still_lab!(3);
    let folder = lab.srv("node1", "jobs");
    if lab.sh("node1", &format!("command -v {program}")).status != 0 {
        return skip(&format!("there is no {program} here"));
    }
    lab.put("jobs/tree", TREE);
    lab.put("jobs/slowly", SLOWLY);
    lab.put("jobs/command", command);
    let fresh = "cd /srv/jobs && rm -rf w x && python3 tree";
    lab.sh("node1", fresh).ok();
    let run = |how: &str| {
        let slowly = "python3 slowly >out";
        let status = "echo $? >status";
        lab.start("node1", &format!("cd /srv/jobs && {{ {how} sh command 2>err; {status}; }} | {slowly}"))
    };
    let read = |file: &str| String::from_utf8_lossy(&fs::read(folder.join(file)).expect(file)).into_owned();
    let result = || (read("status"), read("err"), read("out"), lab.sh("node1", LEFT).ok());
    run("").end().ok();
    let at_home = result();
    if does != Does::Reads {
        lab.sh("node1", fresh).ok();
    }
    let mut running = run("mosrun -J walk");
    lab.await_job("node1", "walk");
    let (moves, refused) = move_about(&lab, &mut running, "walk", MOVES);
    running.end().ok();
    let away = result();
    assert_eq!((&away.0, &away.1), (&at_home.0, &at_home.1), "status and complaints");
    // Directories that are made anew may list their files in another order.
    let sorted = |text: &str| if does == Does::Reads { text.to_string() } else { lines(text).join("\n") };
    let (ours, theirs) = (sorted(&away.2), sorted(&at_home.2));
    assert!(ours == theirs, "output: {}", first_difference(&ours, &theirs));
    assert!(away.3 == at_home.3, "what is left: {}", first_difference(&away.3, &at_home.3));
    match refused {
        Some(why) if moves < 2 => skip(&format!("it is refused by name: {why}")),
        _ => assert!(moves >= 2, "it was moved {moves} times only"),
    }
}

fn first_difference(one: &str, other: &str) -> String {
    let different = one.lines().zip(other.lines()).enumerate().find(|(_, (one, other))| one != other);
    different.map_or("one is longer".into(), |(at, pair)| format!("line {at}: {pair:?}"))
}

macro_rules! programs {
    ($($name:ident $does:ident: $program:literal, $command:expr;)*) => {
        $(#[test]
        fn $name() {
            leaves_the_same( $program, Does::$does, $command);
        })*
    };
}

programs! {
    find Reads: "find", "exec find w -printf '%p %y %m %i %n %s %l\n'";
    grep Reads: "grep", "exec grep -rn 'needle 1*$' w";
    du Reads: "du", "exec du -a w";
    rm Writes: "rm", "exec rm -rv w";
    chmod Writes: "chmod", "exec chmod -Rv go-rwx,u+x w";
    git Writes: "git", GIT;
    rsync Writes: "rsync", "exec rsync -ai --out-format='%i %n%L' w/ x";
    cp Writes: "cp", "exec cp -av w x";
    tar Writes: "tar", "tar cvf x.tar w && mkdir x && tar xvf x.tar -C x; status=$?; rm x.tar; exit $status";
}

/// Commits, branches and their housekeeping. Each step is a process of its own.
const GIT: &str = "set -e; export HOME=/srv/jobs GIT_AUTHOR_DATE='@1000000000 +0000' GIT_COMMITTER_DATE='@1000000000 +0000'
git() { command git -c user.name=a -c user.email=a@b -c init.defaultBranch=main \"$@\"; }
cd w && git init -q && git add . && git commit -qm one && git rev-parse HEAD
git checkout -qb other && find . -path ./.git -prune -o -name '0[1-5] is*' -exec rm {} + && echo new >new
git status --porcelain && git add -A && git commit -qm two && git checkout -q main && git status --porcelain
git gc -q && git fsck --full && git checkout -q other && git ls-files -s && git log --format=%H && rm -rf .git";

#[test]
fn a_log_is_followed_through_its_rotation() {
    let lab = still_lab!(3);
    let follow = |how: &str, move_to: &dyn Fn(&str)| {
        lab.put("jobs/log", "begin\n");
        // tail must not use inotify(7), which is refused by name.
        let tail = "tail ---disable-inotify -s 0.1 -n +1 -F log";
        let running = lab.start(
            "node1",
            &format!("cd /srv/jobs && {{ {how} {tail} >out 2>err & echo $! >pid; wait; }}; cat out err"),
        );
        let says = |line: &str| lab.await_text("jobs/out", line);
        says("begin");
        if !how.is_empty() {
            lab.await_job("node1", "log");
        }
        for (visit, to) in ["node2", "node3", "home", "node2"].iter().enumerate() {
            move_to(to);
            lab.sh("node1", &format!("echo old {visit} >>/srv/jobs/log")).ok();
            says(&format!("old {visit}"));
            lab.sh("node1", &format!("cd /srv/jobs && mv log log.1 && echo new {visit} >log")).ok();
            says(&format!("new {visit}"));
        }
        lab.sh("node1", "kill $(cat /srv/jobs/pid)").ok();
        let said = running.end().stdout;
        // Chance decides whether tail finds the name missing for a moment.
        said.lines().filter(|line| !line.starts_with("tail: ")).map(String::from).collect::<Vec<_>>()
    };
    let at_home = follow("", &|_| {});
    assert_eq!(follow("mosrun -J log", &|to| drop(lab.migrate("log", to))), at_home);
}

/// A program that works in a folder with open files, and prints what it finds there after each move.
const IN_A_FOLDER: &str = include_str!("../../../programs/files/walkers/in_a_folder.py");

#[test]
fn a_folder_may_let_in_its_user_alone() {
    let lab = still_lab!(3);
    let folder = lab.srv("node1", "jobs");
    if lab.sh("node1", "command -v bindfs").status != 0 {
        return skip("there is no bindfs here");
    }
    let user = lab.user();
    let there = folder.join("there");
    lab.put("jobs/script", IN_A_FOLDER);
    // The mount is like one that fusermount(1) makes for a user: it has the user's real ids, and lets no other user in.
    let mount = "import os, sys
uid, gid = int(sys.argv[1]), int(sys.argv[2])
os.setresgid(gid, 0, 0); os.setresuid(uid, 0, 0)
os.execvp('bindfs', ['bindfs', '-f', '--no-allow-other', '--force-user=%d' % uid, '/srv/jobs/there', '/srv/jobs/closed'])";
    lab.put("jobs/mount", mount);
    lab.sh("node1", &format!("cd /srv/jobs && mkdir there closed && seq 1000 2000 >there/lines && cp $(command -v python3) there/tool && chown -R {user} there")).ok();
    let _served =
        lab.start("node1", &format!("cd /srv/jobs && exec python3 mount $(id -u {user}) $(id -g {user})"));
    lab.until("node1", "grep /srv/jobs/closed /proc/mounts");
    assert_ne!(lab.sh("node1", "ls /srv/jobs/closed").status, 0, "root is let in");
    let job = |how: &str| {
        format!("exec runuser -u {user} -- sh -c 'cd /srv/jobs/closed && exec {how} ./tool ../script'")
    };
    let run = |how: &str, between: &dyn Fn(&str)| {
        let running = lab.start("node1", &job(how));
        wait_until("the script", || there.join("ready").exists());
        if !how.is_empty() {
            lab.await_job("node1", "closed");
        }
        for (turn, to) in ["node2", "node3", "home", "node2"].iter().enumerate() {
            between(to);
            fs::write(there.join(format!("turn{turn}")), b"").expect("written");
            let done =
                || fs::read_to_string(there.join("log")).is_ok_and(|log| log.lines().count() == turn + 1);
            wait_until("its turn", done);
        }
        let said = running.end().ok();
        // The names are removed as the user, because that user's mount remembers them.
        lab.sh("node1", &format!("runuser -u {user} -- sh -c 'cd /srv/jobs/closed && rm log ready turn*'"))
            .ok();
        said
    };
    let at_home = run("", &|_| {});
    let away = run("mosrun -J closed", &|to| drop(lab.migrate("closed", to)));
    assert_eq!(away, at_home);
}

#[test]
fn working_directories_are_what_they_are_and_not_their_names() {
    let lab = still_lab!(3);
    let folder = lab.srv("node1", "jobs");
    let user = lab.user();
    // The working directory is closed above, removed, renamed with another one in its place, and named like a removed
    // one.
    let script = include_str!("../../../programs/files/walkers/working_directories.py");
    lab.put("jobs/script", script);
    let run = |how: &str, moves: [&str; 6]| {
        let fresh = format!(
            "cd /srv/jobs && rm -rf closed at* turn* && mkdir -p closed/in/a && chown -R {user} closed/in && chmod 700 closed \
             && cd closed/in/a && exec setpriv --reuid {user} --regid 4000 --clear-groups {how} python3 /srv/jobs/script"
        );
        let running = lab.start("node1", &fresh);
        if !how.is_empty() {
            lab.await_job("node1", "inside");
        }
        for (turn, to) in moves.iter().enumerate() {
            lab.await_file(&format!("jobs/at{turn}"));
            let inside = folder.join("closed/in");
            match turn {
                1 => fs::rename(inside.join("a"), inside.join("b")).expect("renamed"),
                2 => fs::create_dir(inside.join("a")).expect("made"),
                _ => {}
            }
            if !to.is_empty() {
                lab.migrate("inside", to);
            }
            lab.put(&format!("jobs/turn{turn}"), b"");
        }
        running.end().ok()
    };
    let at_home = run("", [""; 6]);
    assert_eq!(run("mosrun -J inside", ["node2", "", "node3", "home", "node2", "node3"]), at_home);
    assert_eq!(run("mosrun -J inside", ["node2", "home", "", "node2", "", "home"]), at_home);
}

#[test]
fn files_that_come_ahead_leave_descriptors_for_those_that_are_opened() {
    const TREE: &str =
        "perl -e 'for $d (1..150) { mkdir $d; for (1..20) { open F, qq(>$d/$_); print F qq($_\\n) } }'";
    let lab = still_lab!(2);
    lab.sh("node1", "prlimit --nofile=1024:1024 --pid $(pgrep -ox migd)").ok();
    lab.sh("node1", &format!("mkdir /srv/tree && cd /srv/tree && {TREE}")).ok();
    let running = lab.start_away(
        "few",
        "cd /srv && mosrun -J few sh -c 'until [ -e go ]; do sleep 0.1; done; grep -r . tree | wc -l'",
    );
    lab.sh("node1", "touch /srv/go").ok();
    assert_eq!(running.end().ok(), "3000\n");
}

/// A walk asks for the file system of each folder, so the host repeats home's answer. It also serves dense requests at idle priority.
#[test]
fn dense_questions_leave_no_old_free_room_and_no_idle_reader() {
    let lab = still_lab!(2);
    const PROGRAM: &str = include_str!("../../../programs/files/walkers/free_room.py");
    let disk = "mkdir disk && mount -t tmpfs -o size=8m disk disk && mkfifo -m 666 asks answers";
    lab.sh("node1", &format!("cd /srv/jobs && {disk}")).ok();
    let stranger = "for turn in $(seq 50); do read _; echo >disk/$turn; echo; done <asks >answers";
    let stranger = lab.start("node1", &format!("cd /srv/jobs; {stranger}"));
    let running = steps::start(&lab, PROGRAM);
    steps::tour(&lab, &["node2"]);
    steps::expect_at(&lab, "1", "node2");
    wait_until("no idle reader", || !lab.sh("node2", "ps -eLo cls").ok().contains("IDL"));
    steps::go_on(&lab, "1");
    running.end().ok();
    stranger.end().ok();
}
