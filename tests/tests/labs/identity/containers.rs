//! Tests that jobs with namespaces of their own move: containers, and jobs that an ordinary user has restored.

use linux::control_groups::{LimitedGroup, Limits};
use serde_json::Value;
use std::path::Path;
use systest::lab::{Lab, Running, wait_until};
use systest::{setting, skip};

const TENANT: &str = include_str!("../../../programs/identity/containers/tenant.py");
const FILTERED: &str = include_str!("../../../programs/identity/containers/filtered.py");
const FIRST: &str = include_str!("../../../programs/identity/containers/first.py");
const LIMITED: &str = include_str!("../../../programs/identity/containers/limited.py");
/// Makes `/srv/image`, the root of a container that gets this machine's `/usr`.
pub const IMAGE: &str =
    "mkdir /srv/image; cd /srv/image; mkdir -p usr proc dev sys etc srv/w; mkdir -m 1777 tmp
    for name in bin lib lib64 sbin; do ln -s usr/$name $name; done; cp /etc/passwd /etc/group etc";
pub const USER: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";
pub const BUBBLEWRAP: &str = "bwrap --unshare-all --hostname box --ro-bind / / --tmpfs /tmp --proc /proc --dev /dev \
    --bind /srv/w /srv/w";

pub fn has(program: &str) -> bool {
    let is_there = Path::new(program).exists();
    if !is_there {
        skip(&format!("{program} is not installed"));
    }
    is_there
}

/// Starts the job `box` in a new folder `/srv/w`, and waits until its program is ready. `how`: the words before `python3`.
pub fn start(lab: &Lab, how: &str, program: &str) -> Running {
    lab.sh("node1", "rm -rf /srv/w; mkdir -m 777 /srv/w; install -m 600 -o 9 /dev/null /srv/w/secret").ok();
    lab.put("w/job.py", program);
    let mut running =
        lab.start("node1", &format!("cd /srv/w; {how} /usr/bin/python3 -u job.py $(hostname -i) 7700"));
    wait_until("its start", || lab.srv("node1", "w/ready").exists() || !running.runs());
    assert!(running.runs(), "{:?}", running.end());
    // A runtime may start its container as an orphan, which the daemon finds later.
    let is_program = |process: &Value| {
        process["command"].as_str().is_some_and(|text| text.starts_with("/usr/bin/python3"))
    };
    wait_until("the daemon's look", || lab.processes("node1").iter().any(is_program));
    running
}

/// Moves the job from node to node and home, and has it do a round at each place, where it must stay.
fn travel(lab: &Lab, mut running: Running, moves: usize) -> Running {
    for (round, node) in (1..=moves).zip(["node2", "node3", "node1"].into_iter().cycle()) {
        lab.migrate("box", node);
        lab.put(&format!("w/ask.{round}"), "");
        wait_until("a round", || lab.srv("node1", &format!("w/done.{round}")).exists() || !running.runs());
        assert!(running.runs(), "round {round}: {:?}", running.end());
        let is_there = lab.processes("node1").iter().any(|process| process["node"] == node);
        assert!(is_there, "it has left {node}: {}", lab.log("node1"));
    }
    running
}

/// [`travel`], and the job's end. Returns what it prints.
fn tour(lab: &Lab, running: Running, moves: usize) -> String {
    let running = travel(lab, running, moves);
    lab.put("w/stop", "");
    let said = running.end().ok();
    lab.await_end("box");
    said
}

fn moves_unchanged(lab: &Lab, how: &str) {
    let moves = setting("CONTAINER_MOVES", 4);
    assert_eq!(tour(lab, start(lab, how, TENANT), moves), format!("{moves} rounds\n"), "{how}");
}

#[test]
fn a_container_of_bubblewrap_moves() {
    let lab = still_lab!(3);
    if !has("/usr/bin/bwrap") {
        return;
    }
    for (who, options) in [(USER, ""), (USER, "--uid 0 --gid 0 --cap-add ALL --as-pid-1"), ("", "")] {
        moves_unchanged(&lab, &format!("{who} mosrun -J box {BUBBLEWRAP} {options}"));
        let facts = lab.read("w/ready");
        for fact in ["'server outside': 'ENETUNREACH'", "'read-only mount': 'EROFS'", "'secret': 'EACCES'"] {
            assert!(facts.contains(fact), "{facts}");
        }
    }
}

/// Makes `/srv/image`. Returns a command that ends in a list of binds, and the options for all namespaces. `None`: the test is skipped.
pub fn apptainer(lab: &Lab) -> Option<(String, &'static str)> {
    let folder = systest::build::binaries().with_file_name("programs").join("apptainer/bin");
    let apptainer =
        format!("env HOME=/tmp PATH={}:/usr/bin:/bin apptainer exec --bind /usr:/usr:ro", folder.display());
    let options = "--containall --net --network none --hostname box --writable-tmpfs";
    lab.sh("node1", IMAGE).ok();
    if lab.sh("node1", &format!("cd /; {USER} {apptainer} {options} /srv/image true")).status != 0 {
        skip("an ordinary user cannot run Apptainer here: run tests/setup, with micromamba");
        return None;
    }
    Some((apptainer, options))
}

#[test]
fn a_container_of_apptainer_moves() {
    let lab = still_lab!(3);
    let Some((apptainer, options)) = apptainer(&lab) else { return };
    moves_unchanged(
        &lab,
        &format!("{USER} mosrun -J box {apptainer},/srv/w {options} --pwd /srv/w /srv/image"),
    );
    // A packed image is an overlay above a FUSE file system. Only root may have one on every machine.
    let build = apptainer.replace("exec --bind /usr:/usr:ro", "build /srv/image.sif /srv/image");
    lab.sh("node1", &build).ok();
    let options = options.replace("--writable-tmpfs", "");
    moves_unchanged(
        &lab,
        &format!("mosrun -J box {apptainer},/srv/w --userns {options} --pwd /srv/w /srv/image.sif"),
    );
}

/// Makes the image `image`. Returns the command that runs a container. `None`: the test is skipped.
pub fn podman(lab: &Lab) -> Option<String> {
    let podman = "podman --root /srv/pods --runroot /run/pods --runtime runc --cgroup-manager cgroupfs --events-backend none";
    // podman's own limits may be above those of this machine.
    let run = format!("{podman} run --rm --ulimit host --network none -v /usr:/usr:ro");
    if lab.sh("node1", &format!("{IMAGE}; tar -c . | {podman} import - image && {run} image true")).status
        != 0
    {
        skip("podman cannot run a container here");
        return None;
    }
    Some(run)
}

#[test]
fn a_container_of_podman_moves() {
    let lab = still_lab!(3);
    let Some(run) = podman(&lab) else { return };
    moves_unchanged(&lab, &format!("mosrun -J box {run} -v /srv/w:/srv/w -w /srv/w image"));
}

#[test]
fn a_container_of_rootless_podman_moves() {
    let lab = still_lab!(3);
    let user = format!("{USER} env HOME=/srv/home XDG_RUNTIME_DIR=/srv/home");
    let podman = "podman --runtime runc --cgroup-manager cgroupfs --events-backend none";
    let run = format!("{podman} run --rm --ulimit host --network none -v /usr:/usr:ro");
    let ranges = "install -d -m 700 -o 65534 /srv/home; echo nobody:200000:65536 >/srv/ids
        mount --bind /srv/ids /etc/subuid; mount --bind /srv/ids /etc/subgid";
    let tried = lab.sh(
        "node1",
        &format!("{ranges}; {IMAGE}; tar -c . | {user} {podman} import - image && {user} {run} image true"),
    );
    if tried.status != 0 {
        return skip(&format!("an ordinary user cannot run podman here: {}", tried.stderr));
    }
    moves_unchanged(&lab, &format!("{user} mosrun -J box {run} -v /srv/w:/srv/w -w /srv/w image"));
}

fn enter(group: &LimitedGroup, running: &Running) {
    // The script's process is a child of the program that has entered the node.
    let children =
        |pid: &i32| linux::proc::text(*pid, &format!("task/{pid}/children")).ok()?.trim().parse().ok();
    group
        .take(std::iter::successors(Some(running.pid()), children).last().expect("a process"))
        .expect("it enters");
}

/// Starts `limited.py` in a group of its own. `None`: this machine makes no such group.
fn start_limited(lab: &Lab, mebibytes: u64) -> Option<(Running, LimitedGroup)> {
    let (memory, cpu) = (Some(mebibytes << 20), Some((50_000, 100_000)));
    let limits = Limits { memory, high: None, swap: Some(0), cpu, tasks: Some(8) };
    let Ok(group) = LimitedGroup::make(limits, None, &format!("moslab-{}@test", lab.name())) else {
        skip("needs control groups for memory, CPU time and tasks");
        return None;
    };
    let running = start(lab, "exec mosrun -J box", LIMITED);
    enter(&group, &running);
    Some((running, group))
}

#[test]
fn limits_of_a_control_group_hold_wherever_the_job_is() {
    let lab = still_lab!(3);
    let Some((running, _group)) = start_limited(&lab, 100) else { return };
    // The ballast counts from the first move on.
    assert_eq!(tour(&lab, running, 4), "7 0 -9 True\n".repeat(4));
}

#[test]
fn a_job_at_its_limit_of_tasks_moves() {
    let lab = still_lab!(3);
    // Without room for a further task, the children get copies of their parent's pages.
    let Some((running, _group)) = start_limited(&lab, 1000) else { return };
    lab.migrate("box", "node2");
    ["w/hold", "w/ask.1"].iter().for_each(|name| lab.put(name, ""));
    lab.await_file("w/full");
    ["node1", "node3", "node2", "node1"].iter().for_each(|node| _ = lab.migrate("box", node));
    lab.put("w/stop", "");
    assert!(running.end().ok().starts_with("7 0 "));
}

#[test]
fn a_job_whose_limits_would_not_hold_away_is_at_home() {
    let lab = still_lab!(3);
    let Some((running, group)) = start_limited(&lab, 100) else { return };
    let refusal = || lab.sh("node1", "migrate job:box node2 2>&1").stdout;
    lab.migrate("box", "node2");
    // A guest that yields keeps its group.
    let yields = "group=$(sed -n 's/^[0-9]*:\\(cpu[,a-z]*\\)\\?:\\(.*-limited\\).*/\\2/p' /proc/$(pgrep -of ^/usr/bin/python3)/cgroup)
        grep -sx 1 /sys/fs/cgroup/cpu$group/cpu.idle /sys/fs/cgroup$group/cpu.idle | grep limited";
    lab.sh("node2", "mosctl policy set guests_yield=true").ok();
    lab.until("node2", yields);
    lab.sh("node2", "mosctl policy set guests_yield=false").ok();
    let other = lab.start_job("other", "exec mosrun -J other sleep 1000");
    enter(&group, &other);
    lab.await_place("box", "node1");
    assert!(refusal().contains("(sleep), which would stay"), "{}", refusal());
    lab.sh("node1", "mosctl kill job:other").ok();
    other.end();

    lab.migrate("box", "node2");
    ["w/fill", "w/ask.1"].iter().for_each(|name| lab.put(name, ""));
    lab.await_file("w/done.1");
    lab.await_place("box", "node1");
    // The kernel adds up its figures every two seconds.
    lab.until("node1", "mosctl why job:box | grep '1024 KiB of shared memory and files in a tmpfs'");
    assert!(refusal().contains("files in a tmpfs"), "{}", refusal());
    lab.put("w/stop", "");
    running.end().ok();
}

#[test]
fn the_balancer_moves_one_of_two_busy_containers() {
    require_labs!();
    if !has("/usr/bin/bwrap") {
        return;
    }
    let lab = Lab::up_with(2, &["--cpus-per-node", "0.25"]);
    let Some(podman) = podman(&lab) else { return };
    lab.sh("node1", "mkdir /srv/w").ok();
    for (name, runtime) in [("one", BUBBLEWRAP.to_string()), ("two", format!("{podman} image"))] {
        let jobs = [0, 1].map(|at| {
            lab.start("node1", &format!("exec mosrun -J {name}{at} {runtime} sh -c 'while :; do :; done'"))
        });
        wait_until("a move", || lab.processes("node1").iter().any(|process| process["node"] == "node2"));
        lab.sh("node1", "pkill -KILL -f '^(/usr/bin/)?sh -c while'").ok();
        jobs.into_iter().for_each(|job| assert_eq!(job.end().status, 137));
        (0..2).for_each(|at| lab.await_end(&format!("{name}{at}")));
    }
}

#[test]
fn the_first_process_of_a_namespace_moves_and_takes_the_others_with_its_end() {
    let lab = still_lab!(3);
    if !has("/usr/bin/bwrap") {
        return;
    }
    for (end, moves, status) in [("exit", 4, 3), ("fault", 1, 139), ("never", 1, 137)] {
        let how = format!(
            "ulimit -c 0; END={end} mosrun -J box bwrap --dev-bind / / --proc /proc --unshare-pid --as-pid-1"
        );
        let running = travel(&lab, start(&lab, &how, FIRST), moves);
        lab.put("w/stop", "");
        if end == "never" {
            lab.sh("node1", "pkill -KILL -f '^/usr/bin/python3 -u job.py'").ok();
        }
        let ran = running.end();
        assert_eq!((ran.status, ran.stdout), (status, "1 0 7 None\n".repeat(moves)), "{}", ran.stderr);
        lab.await_gone(&["node1", "node2"], "sleep 1000");
        lab.await_end("box");
    }
}

#[test]
fn seccomp_filters_hold_wherever_the_job_is() {
    let lab = still_lab!(3);
    let running = start(&lab, &format!("{USER} mosrun -J box"), FILTERED);
    assert_eq!(tour(&lab, running, 4), "EMLINK EXDEV True\n".repeat(4));
}

/// A job of three processes that counts. Each line passes a pipe, and comes with a signal to the first process.
const COUNTER: &str = include_str!("../../../programs/identity/containers/counter.sh");

/// Starts the counter as an ordinary user, saves and ends it, and has it go on as the job `box`.
fn restored(lab: &Lab, options: &str) -> Running {
    lab.sh("node1", "mkdir -m 777 /srv/w").ok();
    lab.put("w/counter.sh", COUNTER);
    let start = |job, how: &str| {
        lab.start_job(job, &format!("cd /srv/w; {USER} mosrun -J {job} {how} >/dev/null 2>&1"))
    };
    let first = start("first", "bash counter.sh");
    lab.await_file("w/ready");
    lab.until("node1", &format!("cd /srv/w; {USER} mosctl checkpoint job:first --to saved"));
    lab.sh("node1", "mosctl kill -s KILL job:first").ok();
    first.end();
    lab.await_end("first");
    let running = start("box", &format!("{options} -R saved"));
    lab.put("w/alive", "");
    lab.await_file("w/restored");
    running
}

#[test]
fn a_job_that_an_ordinary_user_has_restored_moves() {
    let lab = still_lab!(3);
    tour(&lab, restored(&lab, ""), 4);
    assert_eq!(lab.read("w/log"), "1 1 same\n2 2 same\n3 3 same\n4 4 same\n");
}

/// The nodes of this lab have limited control groups, which root could enter from any node.
#[test]
fn a_job_of_roots_moves_from_its_new_home() {
    require_labs!();
    let lab = Lab::up_with(2, &["--shared", "/data"]);
    ["node1", "node2"].iter().for_each(|node| _ = lab.sh(node, "mosctl policy set balance=off").ok());
    lab.start_job("box", "cd /data; mosrun --detach -J box sleep 1000").end().ok();
    lab.until("node1", "mosctl rehome job:box node2");
    lab.until("node2", "mosps | grep -q 'sleep 1000'");
    lab.sh("node2", "migrate job:box node1 && migrate job:box node2 && mosctl kill job:box").ok();
}

#[test]
fn a_restored_job_with_checkpoints_outlives_its_host() {
    let lab = still_lab!(3);
    let running = restored(&lab, "-A 1h -C later");
    lab.migrate("box", "node3");
    lab.kill_host_shepherds("node3");
    lab.await_restart();
    tour(&lab, running, 3);
    assert_eq!(lab.read("w/log"), "1 1 same\n2 2 same\n3 3 same\n");
}
