//! Checkpoints in buckets, and jobs that outlive their home.

use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use systest::lab::{Lab, Ran, Running, wait_for, wait_until};
use systest::skip;

/// Counts into a file until there is a file `end`. Each line names the node that has written it. An argument is a number of
/// random words for its memory.
const COUNTER: &str = r#"perl -MPOSIX -e '$| = 1; $big .= pack "d", rand for 1..$ARGV[0];
    until (-e "end") { print ++$n, " ", (uname)[1], "\n"; select undef, undef, undef, 0.05 }'"#;

/// A lab whose nodes all see one folder, as by NFS. Node 3 may have a bucket.
struct Site {
    lab: Lab,
    /// The common folder, which is below none of those that each node has for itself.
    shared: tempfile::TempDir,
    server: Option<Running>,
}

impl Site {
    fn up() -> Site {
        let shared = tempfile::Builder::new().prefix("shelf").tempdir_in("/var/tmp").expect("a folder");
        fs::set_permissions(shared.path(), fs::Permissions::from_mode(0o777)).expect("its mode");
        let lab = Lab::up(3);
        lab.set("balance=off");
        Site { lab, shared, server: None }
    }

    /// `None`: there is no server of buckets on this machine.
    fn with_bucket() -> Option<Site> {
        let moto = systest::build::binaries().with_file_name("programs").join("moto");
        if !moto.join(".done").exists() {
            skip("moto is missing: run tests/setup");
            return None;
        }
        let mut site = Site::up();
        // The build may lie in a folder that each node has for itself.
        let copy = site.shared.path().join("moto");
        let link_or_copy = r#"cp -al "$0" "$1" 2>/dev/null || { rm -rf "$1"; cp -a "$0" "$1"; }"#;
        Ran::of(Command::new("sh").args(["-c", link_or_copy]).args([&moto, &copy])).ok();
        let serve = format!(
            "PYTHONPATH={} exec /usr/bin/python3 -m moto.server -H 0.0.0.0 -p 9000 >/dev/null 2>&1",
            copy.display()
        );
        site.server = Some(site.lab.start("node3", &serve));
        let make =
            "import urllib.request as r; r.urlopen(r.Request('http://127.0.0.1:9000/jobs', method='PUT'))";
        site.lab.until("node3", &format!("python3 -c \"{make}\""));
        Some(site)
    }

    fn script(&self, text: &str) -> String {
        let keys = "AWS_ENDPOINT=http://node3:9000 AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret";
        format!(
            "cd {}; export {keys}; unset XDG_STATE_HOME http_proxy HTTP_PROXY\n{text}",
            self.shared.path().display()
        )
    }

    fn sh(&self, node: &str, text: &str) -> Ran {
        self.start(node, text).end()
    }

    fn start(&self, node: &str, text: &str) -> Running {
        let name = format!("script-{}", systest::lab::unique_name());
        fs::write(self.lab.srv(node, &name), self.script(text)).expect("written");
        self.lab.start_as(&self.lab.user(), node, &format!("exec bash /srv/{name}"))
    }

    fn listed(&self, place: &str) -> Vec<Value> {
        // Tests ask until the list pleases them, and each list of a bucket takes much CPU time.
        std::thread::sleep(std::time::Duration::from_millis(500));
        serde_json::from_str(&self.sh("node2", &format!("mosctl checkpoints list {place} --json")).ok())
            .expect("JSON")
    }

    fn count(&self) -> String {
        fs::read_to_string(self.shared.path().join("count")).unwrap_or_default()
    }

    /// Ends the counter, and checks that it has each number once. Returns the nodes that have written, in their order.
    fn end_count(&self, node: &str) -> Vec<String> {
        self.sh(node, "touch end").ok();
        wait_until("its end", || self.lab.sh(node, "pgrep -x perl").status == 1);
        let mut nodes = Vec::new();
        for (at, line) in self.count().lines().enumerate() {
            let (number, node) = line.split_once(' ').expect("two words");
            assert_eq!(number, (at + 1).to_string());
            nodes.push(node.to_string());
        }
        nodes.dedup();
        nodes
    }

    /// Starts a counter that other nodes may take over, and waits until they know that.
    fn start_anywhere(&self, place: &str) -> Running {
        let options = format!("-J count -A 500ms -C {place} --restart anywhere --patience 4s");
        let job = self.start("node1", &format!("mosrun {options} {COUNTER} >count"));
        // A checkpoint takes half a second at least, and a home tells its takeover records every two seconds.
        wait_for("checkpoints", || (self.listed(place).last()?["number"].as_u64()? >= 10).then_some(()));
        job
    }

    /// Kills the first successor when it has checkpoints of its own. Returns the last node, when the job runs there.
    fn outlive(&self, successor: &str, place: &str) -> &'static str {
        let is_late = |one: &Value| one["node"] == successor && one["number"].as_u64() >= Some(10);
        wait_until("the successor's checkpoints", || self.listed(place).iter().any(is_late));
        self.lab.verb("kill", &[successor]).ok();
        let last = if successor == "node2" { "node3" } else { "node2" };
        wait_until("the second successor", || self.count().trim_end().ends_with(last));
        last
    }

    fn await_successor(&self) -> String {
        wait_for("a successor", || {
            Some(self.count().lines().last()?.split_once(' ')?.1.to_string())
                .filter(|node| node.len() == 5 && node != "node1")
        })
    }
}

#[test]
fn a_bucket_has_the_newest_checkpoints_and_another_node_goes_on_from_it() {
    require_labs!();
    let Some(site) = Site::with_bucket() else { return };
    let refused = site.sh("node1", "mosrun -A 1s -C s3://missing/x touch ran; unset AWS_ACCESS_KEY_ID; mosrun -A 1s -C s3://jobs touch ran");
    refused.fails(125, "NoSuchBucket");
    refused.complains("set AWS_ACCESS_KEY_ID");
    assert!(!site.shared.path().join("ran").exists());

    let job =
        site.start("node1", &format!("mosrun -J count -A 1s -N 2 -C s3://jobs/a/b {COUNTER} 2000000 >count"));
    wait_for("old ones to go", || {
        (site.listed("s3://jobs/a/b").first()?["number"].as_u64()? > 3).then_some(())
    });
    site.lab.sh("node1", "mosctl kill -s KILL job:count").ok();
    // The job's standard error ends with its escort, after the last copy.
    assert!(!job.end().stderr.contains("mosrun:"));
    let all = site.listed("s3://jobs/a/b");
    let path = |at: usize| all[at]["path"].as_str().expect("a path");
    assert!(all.len() == 2 && path(1).starts_with("s3://jobs/a/b/count-node1-"), "{all:?}");
    assert!(
        site.sh("node2", "mosctl checkpoints verify s3://jobs/a/b")
            .ok()
            .contains(&format!("{} is whole", path(1)))
    );
    site.sh("node2", &format!("mosctl checkpoints rm {}", path(0))).ok();
    assert_eq!(site.listed("s3://jobs/a/b"), all[1..]);
    assert!(site.sh("node2", &format!("mosrun -I {}", path(1))).ok().contains("perl"));

    let job = site.start("node2", "mosrun -R s3://jobs/a/b");
    site.await_successor();
    assert_eq!(site.end_count("node2"), ["node1", "node2"]);
    job.end().ok();
    site.sh("node2", "mosctl checkpoints rm s3://jobs/a/b").ok();
    let left = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:9000/jobs').read())";
    assert!(!site.lab.sh("node3", &format!("python3 -c \"{left}\"")).ok().contains("<Key>"));
}

#[test]
fn a_bucket_has_the_scratch_of_its_checkpoints() {
    require_labs!();
    let Some(site) = Site::with_bucket() else { return };
    let job = "echo kept >$TMPDIR/one; until [ -e /tmp/end ]; do sleep 0.05; done; cat $TMPDIR/one";
    site.sh("node1", &format!("mosrun --detach -J own -o log -A 500ms -N 1 -C s3://jobs/a sh -c '{job}'"))
        .ok();
    wait_for("old ones to go", || {
        (site.listed("s3://jobs/a").first()?["number"].as_u64()? > 2).then_some(())
    });
    site.sh("node1", "mosctl kill job:own; while pgrep -f 'shelf escor[t]'; do sleep 0.05; done").ok();
    let script = "mosctl checkpoints verify s3://jobs/a >/dev/null && touch /tmp/end && mosrun -R s3://jobs/a && cat log";
    assert_eq!(site.sh("node2", script).ok(), "kept\n");
    site.sh("node2", "mosctl checkpoints rm s3://jobs/a").ok();
    let left = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:9000/jobs').read())";
    assert!(!site.lab.sh("node3", &format!("python3 -c \"{left}\"")).ok().contains("<Key>"));
}

#[test]
fn one_node_takes_over_the_job_of_a_dead_home_but_not_of_one_that_is_only_cut_off() {
    require_labs!();
    let site = Site::up();
    let _job = site.start_anywhere("c");
    site.lab.verb("partition", &["node1"]).ok();
    let looks = |node: &str| site.lab.sh(node, "pgrep -f '[s]helf inherit'").status == 0;
    wait_until("a look at the lease", || looks("node2"));
    wait_until("the end of that look", || !looks("node2"));
    assert_eq!(site.sh("node2", "ls c/*/heir 2>/dev/null; pgrep -x perl").stdout, "");
    site.lab.verb("kill", &["node1"]).ok();
    let successor = site.await_successor();
    site.lab.await_job(&successor, "count");
    assert!(site.sh("node2", "cat c/*/heir*").ok().contains(&successor));
    let last = site.outlive(&successor, "c");
    assert_eq!(site.end_count(last), ["node1", &successor, last]);
}

#[test]
fn a_successor_takes_back_the_names_that_the_job_has_changed_away() {
    require_labs!();
    let site = Site::up();
    let mover =
        "until [ -e go ]; do sleep 0.1; done; mv a b && mkdir new && echo $(uname -n) >>b; exec sleep 1000";
    let options = "-J mover -A 1h -C c --restart anywhere --patience 4s";
    let _job = site.start("node1", &format!("echo old >a; mosrun {options} sh -c '{mover}'"));
    site.lab.await_job("node1", "mover");
    site.lab.migrate("mover", "node2");
    // A home tells its takeover records every two seconds.
    site.sh("node1", "mosctl checkpoint job:mover && sleep 5 && touch go").ok();
    let moved = || fs::read_to_string(site.shared.path().join("b")).unwrap_or_default();
    wait_until("the changes", || moved() == "old\nnode1\n");
    site.lab.verb("kill", &["node1"]).ok();
    wait_until("the same changes by a successor", || ["old\nnode2\n", "old\nnode3\n"].contains(&&*moved()));
}

#[test]
fn a_home_that_cannot_reach_the_bucket_stops_its_job_and_ends_it_when_another_has_it() {
    require_labs!();
    let Some(site) = Site::with_bucket() else { return };
    let job = site.start_anywhere("s3://jobs");
    site.lab.verb("partition", &["node1"]).ok();
    let successor = site.await_successor();
    // A stopped process is shown as running while it answers a checkpoint's questions, so its output tells more.
    let written = || site.lab.sh("node1", "grep pos /proc/$(pgrep -ox perl)/fdinfo/1").ok();
    let before = written();
    site.lab.until("node1", "ps -o stat= -C perl | grep T");
    let lines = site.count().lines().count();
    wait_until("the successor to count on", || site.count().lines().count() >= lines + 10);
    assert_eq!(written(), before);
    site.lab.verb("heal", &[]).ok();
    let ran = job.end();
    assert!(ran.status == 137 && ran.stderr.contains(&format!("has gone on at {successor}")), "{ran:?}");
    wait_until("the successor's checkpoints", || {
        site.listed("s3://jobs").iter().any(|one| one["node"] == *successor)
    });
    assert_eq!(site.end_count(&successor), ["node1", &successor]);
}

#[test]
fn a_job_that_its_user_kills_together_with_its_escort_stays_dead() {
    require_labs!();
    let site = Site::up();
    let job = site.start_anywhere("c");
    site.sh("node1", "pkill -9 -f '[s]helf escort'; pkill -9 -x perl").ok();
    job.end();
    // Other nodes would look at the lease after 9 s at the latest, and take the job 6 s later.
    std::thread::sleep(std::time::Duration::from_secs(17));
    assert_eq!(site.sh("node2", "ls c/* | grep -x -e lease -e heir").ok(), "lease\n");
}
