//! Tests that `migckpt` saves and restores containers, or refuses them before anything has ended.

use super::containers::{BUBBLEWRAP, USER, apptainer, has, podman, start};
use systest::lab::{Lab, Running, wait_until};

const SAVED: &str = include_str!("../../../programs/identity/containers/saved.py");
/// Names the container's program in a script.
const PROGRAM: &str = "$(pgrep -of '^/usr/bin/python3 -u job.py')";

fn round(lab: &Lab, running: &mut Running, number: usize) {
    lab.put(&format!("w/ask.{number}"), "");
    wait_until("a round", || lab.srv("node1", &format!("w/done.{number}")).exists() || !running.runs());
}

/// Saves and restores a container of `saved.py` twice, and moves it. `first`: the PID of the first dump, as a script's word.
fn goes_on_unchanged(lab: &Lab, who: &str, how: &str, first: &str) {
    lab.sh("node1", "rm -rf /srv/out; mkdir -m 777 /srv/out").ok();
    let mut running =
        start(lab, &format!("{who} sh -c 'exec \"$@\" >/srv/out/said' sh mosrun -J box {how}"), SAVED);
    for (number, pid) in [(1, first), (2, "$(pgrep -of '^[^ ]*migckpt restore')")] {
        lab.sh("node1", &format!("cd /srv/out; {who} migckpt dump {pid} --tree --to {number}")).ok();
        assert_eq!(running.end().status, 137, "{how}");
        lab.await_end("box");
        lab.sh(
            "node1",
            &format!(
                "cd /srv/out; {who} migckpt verify {number} && {who} migckpt restore --dry-run {number}"
            ),
        )
        .ok();
        running = lab.start("node1", &format!("cd /srv/out; {who} mosrun -J box -R {number} >>said"));
        round(lab, &mut running, number);
        assert!(running.runs(), "{how}: {:?} {}", running.end(), lab.read("out/said"));
    }
    // A checkpoint would hold the processes without their container.
    let refused = lab.sh("node1", &format!("cd /srv/out; {who} mosctl checkpoint job:box --to later"));
    assert!(refused.status != 0 && refused.stderr.contains("container"), "{refused:?}");
    ["node2", "node1"].iter().for_each(|node| _ = lab.migrate("box", node));
    lab.put("w/stop", "");
    let ran = running.end();
    let said = lab.read("out/said") + &ran.stdout;
    assert_eq!((ran.status, said.as_str()), (3, "before12\n"), "{how}: {ran:?}");
    lab.await_end("box");
}

#[test]
fn a_container_of_bubblewrap_is_saved_and_restored() {
    let lab = still_lab!(2);
    if !has("/usr/bin/bwrap") {
        return;
    }
    let runtime = "$(pgrep -ox bwrap)";
    goes_on_unchanged(
        &lab,
        USER,
        &format!("{BUBBLEWRAP} --unshare-user --disable-userns --new-session"),
        runtime,
    );
    assert!(lab.read("w/ready").contains("'user namespace': 1"));
    goes_on_unchanged(&lab, USER, &format!("{BUBBLEWRAP} --uid 0 --gid 0 --cap-add ALL --as-pid-1"), PROGRAM);
    goes_on_unchanged(&lab, "", BUBBLEWRAP, runtime);
}

#[test]
fn a_container_is_saved_while_it_runs_on_and_is_restored_detached() {
    let lab = still_lab!(2);
    if !has("/usr/bin/bwrap") {
        return;
    }
    lab.sh("node1", "mkdir -m 777 /srv/out").ok();
    for options in ["", "--as-pid-1"] {
        let how =
            format!("{USER} sh -c 'exec \"$@\" >/srv/out/said 2>&1' sh mosrun -J box {BUBBLEWRAP} {options}");
        let running = start(&lab, &how, SAVED);
        lab.sh("node1", &format!("{USER} migckpt dump {PROGRAM} --tree --leave-running --to /srv/out/image"))
            .ok();
        lab.put("w/stop", "");
        assert_eq!(running.end().status, 3);
        lab.await_end("box");
        lab.sh(
            "node1",
            &format!("rm /srv/w/stop; {USER} migckpt restore --detach --truncate-outputs /srv/out/image"),
        )
        .ok();
        lab.put("w/ask.1", "");
        lab.await_file("w/done.1");
        lab.put("w/stop", "");
        lab.until("node1", "! pgrep -f '^/usr/bin/python3|^migckpt'");
        assert_eq!(lab.read("out/said"), "before1\n");
    }
}

#[test]
fn a_container_keeps_its_seccomp_filter() {
    let lab = still_lab!(2);
    if !has("/usr/bin/bwrap") {
        return;
    }
    let without_users = BUBBLEWRAP.replace("--unshare-all", "--unshare-pid --unshare-net --unshare-uts");
    goes_on_unchanged(&lab, "", &format!("{without_users} --cap-drop ALL --setenv FILTER 1"), PROGRAM);
    assert!(lab.read("w/ready").contains("'filter': 'EMLINK'"));
}

#[test]
fn a_container_of_apptainer_is_saved_and_restored() {
    let lab = still_lab!(2);
    let Some((apptainer, options)) = apptainer(&lab) else { return };
    lab.sh("node1", "chown -R 65534:65534 /srv/image").ok();
    let how = format!("{apptainer},/srv/w {options} --pwd /srv/w /srv/image");
    goes_on_unchanged(&lab, USER, &how, "$(pgrep -of '^Apptainer runtime parent')");
}

#[test]
fn a_container_of_podman_is_saved_and_restored() {
    let lab = still_lab!(2);
    let Some(run) = podman(&lab) else { return };
    goes_on_unchanged(&lab, "", &format!("{run} --pids-limit 20 -v /srv/w:/srv/w -w /srv/w image"), PROGRAM);
    assert!(lab.read("w/ready").contains("'children': 19"));
}

#[test]
fn what_no_image_holds_of_a_container_is_refused_by_name() {
    let lab = still_lab!(2);
    if !has("/usr/bin/bwrap") {
        return;
    }
    lab.sh("node1", "mkdir -m 777 /srv/out").ok();
    let after = |script: &str| format!("--cap-add ALL --uid 0 --gid 0 sh -c '{script}; exec \"$@\"' sh");
    for (who, options, words) in [
        ("", String::new(), "is that of user 65534"),
        (USER, "--setenv FILTER 1".into(), "seccomp filter"),
        (USER, after("ipcmk -S 1"), "System V semaphore set"),
        (USER, after("(sleep 1000 &)"), "(sleep) does not descend from it"),
        (USER, after("ip address add 127.0.0.9 dev lo"), "more than a plain loopback device"),
        (USER, after("mount -t ramfs none /mnt"), "its mount /mnt: it is a file system of the type ramfs"),
    ] {
        let mut running = start(&lab, &format!("{USER} mosrun -J box {BUBBLEWRAP} {options}"), SAVED);
        let ran = lab.sh("node1", &format!("{who} migckpt dump {PROGRAM} --tree --to /srv/out/image"));
        assert!(ran.status == 4 && ran.stderr.contains(words), "{words}: {ran:?}");
        round(&lab, &mut running, 1);
        lab.sh("node1", "mosctl kill -s KILL job:box").ok();
        running.end();
        lab.await_end("box");
        assert!(lab.srv("node1", "w/done.1").exists(), "{words}");
    }
}

/// No process inside can tell that these have another end.
#[test]
fn pipes_and_locks_that_a_container_shares_with_others_are_found() {
    let lab = still_lab!(2);
    if !has("/usr/bin/bwrap") {
        return;
    }
    for (before, words) in
        [("exec 7> >(cat)", "fd 7: a pipe"), ("exec 7>lock; flock 7", "holds a lock on /srv/w/lock")]
    {
        let running = start(
            &lab,
            &format!("mosrun -J box bash -c '{before}; \"$@\"; exit' bash {BUBBLEWRAP} --as-pid-1"),
            SAVED,
        );
        let ran = lab.sh("node1", &format!("migckpt dump {PROGRAM} --tree --to /srv/image"));
        assert!(ran.status == 4 && ran.stderr.contains(words), "{words}: {ran:?}");
        lab.put("w/stop", "");
        assert_eq!(running.end().status, 3);
        lab.await_end("box");
    }
}

#[test]
fn only_its_owner_restores_a_container_and_only_with_its_own_folders() {
    let lab = still_lab!(2);
    if !has("/usr/bin/bwrap") {
        return;
    }
    lab.sh("node1", "mkdir -m 777 /srv/out /srv/given").ok();
    let running = start(&lab, &format!("{USER} mosrun -J box {BUBBLEWRAP} --bind /srv/given /mnt"), SAVED);
    lab.sh("node1", &format!("{USER} migckpt dump {PROGRAM} --tree --to /srv/out/image")).ok();
    running.end();
    lab.put("w/stop", "");
    for (script, status, words) in [
        (String::new(), 3, "it is that of user 65534"),
        (format!("mv /srv/given /srv/aside; ln -s /srv/out /srv/given; {USER}"), 4, "its mount /mnt"),
        (format!("rm /srv/given; mkdir /srv/given; {USER}"), 4, "/srv/given is another one than it was"),
    ] {
        let ran = lab.sh("node1", &format!("{script} migckpt restore /srv/out/image"));
        assert!(ran.status == status && ran.stderr.contains(words), "{words}: {ran:?}");
    }
    assert_eq!(
        lab.sh("node1", &format!("{USER} migckpt restore --other-files - </srv/out/image/process.img"))
            .stdout,
        "before\n"
    );
}
