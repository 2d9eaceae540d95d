//! Tests that a process has its own rights and no others: away, and when it has come home.

use systest::lab::Lab;

const USER: &str = "setpriv --reuid 1234 --regid 1234 --groups 77";
/// Shell functions by which a job and its test take turns.
const TURNS: &str = "after() { until [ -e $1 ]; do sleep 0.05; done; }; export -f after";

fn bash(lab: &Lab, script: &str) -> String {
    lab.put("script", format!("cd /srv/jobs; {TURNS}\n{script}"));
    lab.sh("node1", "bash -e /srv/script").ok()
}

const LAYOUT: &str = r#"
for one in root=0:0 group77=9:77 group78=9:78 user1234=1234:9 user1235=1235:9; do
    name=${one%=*}; mkdir -m 770 $name; echo text | tee $name/public >$name.file
    chmod 660 $name.file; chown ${one#*=} $name $name.file
done
mkdir -m 1777 open proc noexec; mount -t proc none proc; install -m 711 /bin/true unreadable
mount -t tmpfs -o noexec none noexec; cp /bin/true noexec; mount -o remount,ro,noexec noexec
touch marked; /usr/bin/python3 -c 'import os; os.setxattr("marked", "trusted.mark", b"1")' || true"#;

#[test]
fn home_allows_a_guest_what_it_would_allow_the_process() {
    let lab = still_lab!(2);
    lab.put("rights.py", include_str!("../../../programs/identity/rights/rights.py"));
    bash(&lab, LAYOUT);
    let owner = "setpriv --reuid 1235 --regid 1235 --clear-groups --inh-caps +fowner --ambient-caps +fowner";
    let (root, weak_root) = ("setpriv --groups 78", "setpriv --bounding-set -all --inh-caps -all");
    for (first, second) in [(USER, ""), (root, USER), (weak_root, ""), (owner, "")] {
        let run = |moves: &str| {
            let tries = "/usr/bin/python3 ../rights.py";
            let child = format!("{second} bash -c 'touch ready; after second; {tries}'");
            let job = format!("{child} & after first; {tries}; touch second; wait; touch tried; after end");
            let place = "mosps | grep -q node2 && echo away";
            bash(
                &lab,
                &format!(
                    "{first} mosrun bash -c \"{job}\" & after ready; {moves}
                 touch first; after tried; {place}; touch end; wait; rm ready first second tried end"
                ),
            )
        };
        let (at_home, away) = (run("") + "away\n", run("migrate $! node2 >&2"));
        let differences: Vec<_> =
            at_home.lines().zip(away.lines()).filter(|(home, away)| home != away).collect();
        assert!(at_home.contains("EACCES") && at_home == away, "{first}, {second}: {differences:#?}");
    }
}

/// Prints the credentials of the process `p`, and who owns its files in `/proc`.
const SHOW: &str =
    "p=/proc/$(pgrep -nx p); grep -E '^(Uid|Gid|Groups|Cap|NoNew)' $p/status; stat -c %u $p/fd";
/// `cap_dac_override=ep`.
const SETCAP: &str = r#"/usr/bin/python3 -c 'import os, struct; os.setxattr("p", "security.capability", struct.pack("5I", 0x2000001, 2, 0, 0, 0))'"#;

#[test]
fn a_program_that_was_started_away_gets_no_rights_from_its_file_at_home() {
    let lab = still_lab!(2);
    for (who, change) in
        [(USER, "chmod u+s p"), (USER, "chmod g+s p"), (USER, SETCAP), ("", "chown 9 p; chmod u+s p")]
    {
        let run = |migrate: &str| {
            bash(&lab, &format!(
                "cp /bin/bash p; {who} mosrun bash -c 'touch ready; after go; ./p -c \"touch runs; after end\"; true' &
                 after ready; {migrate} $! node2 >&2; touch go; after runs; {change}; {migrate} $! home >&2
                 {SHOW}; touch end; wait $!; rm ./*"
            ))
        };
        assert_eq!(run("migrate"), run("true"), "{change}");
    }
}

#[test]
fn an_orphan_stays_its_users_in_a_job_of_root() {
    let lab = still_lab!(2);
    let reaper = "/usr/bin/python3 -c 'import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1); os.execvp(sys.argv[1], sys.argv[1:])'";
    let has_deputy = "until pgrep -x p >&2; do sleep 0.1; done; ps -o uid=,gid= -p $(pgrep -nx p)";
    for (root, before) in [("", ""), ("", has_deputy), (reaper, ""), (reaper, has_deputy)] {
        let run = |migrate: &str| {
            bash(&lab, &format!(
                "cp /bin/bash p; echo 'touch ready; after go; (./p -c \"after alone; touch runs; after end; touch ended\" &); touch alone; after ended' >child
                 mosrun {root} bash -c '{USER} --nnp bash child; true' &
                 after ready; {migrate} $! node2 >&2; touch go; after runs; {before}
                 {migrate} $! home >&2; {SHOW}; touch end; wait $!; while pgrep -x p >&2; do sleep 0.1; done; rm ./*"
            ))
        };
        assert_eq!(run("migrate"), run("true"), "{root}, {before}");
    }
}

#[test]
fn a_users_process_that_starts_again_from_a_checkpoint_stays_that_users() {
    let lab = still_lab!(2);
    let child = format!("{USER} ./p -c 'touch ready; after go'");
    let job = format!("{TURNS}; cp /bin/bash p; {child}; after end");
    lab.put("job", job);
    let running = lab.start("node1", "cd /srv/jobs && mosrun -J j -A 1h -C /srv/c bash ../job");
    let before = bash(&lab, &format!("after ready; {SHOW}"));
    lab.migrate("j", "node2");
    bash(&lab, "mosctl checkpoint job:j; touch go; while pgrep -x p; do sleep 0.1; done; rm go");
    lab.sh("node2", "pkill -9 -f '[s]hepherd host'");
    lab.await_place("j", "node1");
    assert_eq!(bash(&lab, &format!("{SHOW}; touch go end")), before);
    running.end().ok();
}

#[test]
fn a_user_cannot_open_the_files_of_a_root_process_in_the_same_house() {
    let lab = still_lab!(2);
    let script = format!(
        r#"echo secret >file; chmod 600 file
        echo 'touch ready; after go; own=$(readlink /proc/$$/fd/1); for n in $(seq 9); do [ ! -s ${{own%/*}}/$n ] || echo $n; done; echo ${{own%-*}}' >child
        (mosrun bash -c 'exec 7<file; {USER} bash child 7<&-; true' & after ready; migrate $! node2 >&2; touch go; wait) | cat"#
    );
    assert_eq!(bash(&lab, &script), "/.migd\n");
}

#[test]
fn rights_that_home_could_not_tell_apart_keep_a_job_there() {
    let lab = still_lab!(2);
    for (who, words) in [
        ("setpriv --groups 77", "other groups or capabilities"),
        ("setpriv --egid 77 --keep-groups", "several ids"),
        ("setpriv --bounding-set -dac_override", "other groups or capabilities"),
        ("setpriv --reuid 9 --inh-caps +dac_override --ambient-caps +dac_override", "opens all files"),
    ] {
        let said = bash(
            &lab,
            &format!(
                "mkfifo end; mosrun bash -c '{who} sh -pc \": >ready; read x <end\"; true' &
             after ready; migrate $! node2 2>&1 || true; echo >end; wait $!; rm ./*"
            ),
        );
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn a_program_that_may_not_be_read_is_started_at_home() {
    let script = format!(
        "install -m 711 /bin/echo p; {USER} mosrun bash -c 'touch ready; after go; ./p runs; true' &
         after ready; migrate $! node2 >&2; touch go; wait"
    );
    assert_eq!(bash(&still_lab!(2), &script), "runs\n");
}

/// Gives a job a terminal of another devpts, which has the number of one of root's. Prints what has arrived at root's.
const TWINS: &str = r#"import fcntl, os, select, subprocess, sys
master, slave = os.openpty()
number = os.path.basename(os.ttyname(slave))
while not os.path.exists('pts/' + number):
    fcntl.ioctl(os.open('pts/ptmx', os.O_RDWR), 0x40045431, bytes(4))
job = subprocess.Popen(['setsid', '-c', *sys.argv[1:]], stdin=os.open('pts/' + number, os.O_RDWR | os.O_NOCTTY))
subprocess.check_call(['bash', '-c', f'after ready; migrate {job.pid} node2 >&2 && touch go'])
job.wait()
print(select.select([master], [], [], 0.2)[0] and os.read(master, 100))"#;

#[test]
fn a_strangers_terminal_with_the_same_number_is_not_the_jobs() {
    let lab = still_lab!(2);
    lab.put("twins.py", TWINS);
    let script = format!(
        "mkdir pts; mount -t devpts none pts
         /usr/bin/python3 ../twins.py {USER} mosrun bash -c 'exec </dev/null; touch ready; after go; echo hello >/dev/tty'"
    );
    assert_eq!(bash(&lab, &script), "[]\n");
}

#[test]
fn roots_rights_map_no_file_for_a_users_process() {
    let script = format!(
        "cp /bin/bash p; mosrun bash -c '{USER} ./p -c \"touch ready; after end\"; echo $?' &
         after ready; chmod 700 p; migrate $! node2 2>&1 | grep -o 'opening /srv/jobs/p'; touch end; wait"
    );
    assert_eq!(bash(&still_lab!(2), &script), "opening /srv/jobs/p\n0\n");
}
