//! Tests guests that choose CPUs and priorities for their threads, as OpenMP, .NET and Bun do.

use crate::steps::{expect_at, go_on, start, tour};
use systest::lab::Lab;

const CHOOSES: &str = r#"
import threading
get, bind = os.sched_getaffinity, os.sched_setaffinity
every = get(0); first, last = {min(every)}, {max(every)}
def thread():
    made = threading.Thread(target=time.sleep, args=[1000], daemon=True); made.start()
    return made.native_id
wait("0"); wait("1")
for cpu in every: bind(0, {cpu}); assert get(0) == {cpu}
bind(0, every)
bound, free = thread(), thread()
bind(bound, last); os.sched_setscheduler(free, os.SCHED_BATCH, os.sched_param(0)); os.setpriority(0, free, 9)
state = lambda: [(get(tid), os.sched_getscheduler(tid), os.getpriority(0, tid)) for tid in (0, bound, free)]
away = state(); assert away[1][0] == last and away[2] == (every, os.SCHED_BATCH, 9)
wait("2")
assert state() == away, state()
# Only its deputy knows that this job is bound.
wait("3")
bind(free, first); assert (get(bound), get(free)) == (last, first)
bind(bound, every); bind(free, every)
wait("4")
try: bind(0, {8000}); sys.exit("no such CPU")
except OSError: assert get(0) == every
wait("5")
"#;

#[test]
fn threads_get_their_cpus_and_priorities_away_and_bring_them_home() {
    require_labs!();
    if std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() < 2) {
        return skips::skip_this("there is one CPU");
    }
    let lab = Lab::still(3, &[]);
    let running = start(&lab, CHOOSES);
    for (step, (at, to)) in [(1, 2), (2, 3), (3, 1), (1, 2), (1, 2), (1, 3)].into_iter().enumerate() {
        let step = step.to_string();
        crate::steps::await_step(&lab, &step);
        // The daemon hears of a retreat a moment after the job runs.
        systest::lab::wait_for("the move's end", || {
            (lab.job("node1", "away")?["state"] != "moving").then_some(())
        });
        expect_at(&lab, &step, &format!("node{at}"));
        lab.migrate("away", &format!("node{to}"));
        go_on(&lab, &step);
    }
    running.end().ok();
}

const IDLE: &str = r#"
os.setpriority(0, 0, 3); os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
for step in range(3):
    wait(str(step))
    print(os.sched_getscheduler(0) == os.SCHED_IDLE, os.nice(1))
"#;

#[test]
fn an_idle_process_keeps_its_nice_value() {
    let lab = still_lab!(3);
    let running = start(&lab, IDLE);
    tour(&lab, &["node2", "node3", "node1"]);
    assert_eq!(running.end().ok(), "True 4\nTrue 5\nTrue 6\n");
}

/// Asks and changes a process outside of the job, with right and wrong arguments.
const OF_ANOTHER: &str = r#"
import ctypes, resource, subprocess
libc = ctypes.CDLL(None, use_errno=True)
def tried(call, *arguments):
    try: return call(*arguments)
    except OSError as error: return error.errno
def attributes(number, pid, given, *more):
    room = ctypes.create_string_buffer(given, 80)
    return libc.syscall(number, pid, room, *more), ctypes.get_errno(), room.raw[:24], room.raw[60:]
def ask(other):
    ctypes.set_errno(0); first, none = min(os.sched_getaffinity(other)), os.sched_param(0)
    for pid in other, 1, 4000000:
        yield tried(resource.prlimit, pid, resource.RLIMIT_NOFILE, (70, 90)), tried(resource.prlimit, pid, resource.RLIMIT_NOFILE)
        yield tried(resource.prlimit, pid, resource.RLIMIT_NOFILE, (70, 91)) if pid != other else None
        yield tried(os.sched_setscheduler, pid, os.SCHED_BATCH, none), tried(os.sched_getscheduler, pid)
        yield tried(os.sched_setparam, pid, os.sched_param(1)), tried(os.sched_getparam, pid)
        yield tried(os.sched_setaffinity, pid, [first]), tried(os.sched_setaffinity, pid, []), tried(os.sched_getaffinity, pid)
        yield attributes(314, pid, bytes(16) + b"\x07", 0), attributes(315, pid, b"\xff" * 80, 64, 0)
        yield tried(os.sched_rr_get_interval, pid) >= 0
    yield subprocess.getoutput(f"prlimit -n77: -p {other}; prlimit -n -o soft -p {other}; chrt -i -p 0 {other}; taskset -p {other} | cut -d: -f2")
one, other = map(int, open("others").read().split())
at_home = list(ask(one))
wait("0")
away = list(ask(other))
wait("1")
assert away == at_home and resource.prlimit(other, resource.RLIMIT_NOFILE) == (77, 90), (away, at_home)
"#;

#[test]
fn limits_and_scheduling_of_processes_outside_answer_as_at_home() {
    let lab = still_lab!(3);
    let others = "for n in 1 2; do setsid sleep 600 >/dev/null 2>&1 & echo $!; done >/srv/jobs/others";
    lab.sh_as(&lab.user(), "node1", others).ok();
    let job = start(&lab, OF_ANOTHER);
    tour(&lab, &["node2", "node1"]);
    job.end().ok();
}
