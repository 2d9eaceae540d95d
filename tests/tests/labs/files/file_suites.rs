//! Runs test suites of file systems, which others have written, on home's files: pjdfstest, fsx and fio. `tests/setup`
//! installs them. A short form runs with all tests; for an hour:
//!
//! ```sh
//! FILES_SECONDS=3600 tests/run file_suites:: --no-capture
//! ```

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};
use systest::build::binaries;
use systest::lab::{Lab, Running};
use systest::{setting, skip};

const PJDFSTEST: &str = include_str!("../../../programs/files/file_suites/pjdfstest.toml");

/// Calls of every kind that a guest makes without coming home.
const FSX: &str = include_str!("../../../programs/files/file_suites/fsx.toml");

fn end() -> Instant {
    Instant::now() + Duration::from_secs(setting("FILES_SECONDS", 10))
}

/// A lab without a balancer, with a program of `tests/setup` in node 1's `/srv`. `None`: the test is skipped.
fn lab_with(nodes: u32, program: &str) -> Option<Lab> {
    let built = binaries().with_file_name("programs").join("bin").join(program);
    let Some(path) = [built, Path::new("/usr/bin").join(program)].into_iter().find(|path| path.exists())
    else {
        skip(&format!("needs {program}: run tests/setup"));
        return None;
    };
    let lab = Lab::still(nodes, &[]);
    lab.sh("node1", "mkdir -m 777 /srv/t").ok();
    fs::copy(path, lab.srv("node1", program)).expect("copied");
    Some(lab)
}

/// Puts a guest of node 1 on a node. Returns it, and the words that run a program there beside it, in its sandbox.
fn house_on(lab: &Lab, node: &str) -> (Running, &'static str) {
    let guest = lab.start_job(node, &format!("mosrun -J {node} sleep 1d"));
    lab.migrate(node, node);
    (guest, "nsenter -t $(pgrep -oxf 'sleep 1d') -m -p -r -w")
}

/// The suite changes its user all the time, for which a job goes home. So it runs beside a guest.
#[test]
fn every_call_and_error_is_as_at_home() {
    require_labs!();
    let Some(lab) = lab_with(2, "pjdfstest") else { return };
    lab.put("pjdfstest.toml", PJDFSTEST);
    // The cases about long paths fail in folders whose names have some other lengths.
    let suite = "/srv/pjdfstest -c /srv/pjdfstest.toml -p /srv/t";
    let passed = |said: String| -> Vec<String> {
        let mut lines: Vec<String> =
            said.lines().filter(|line| line.ends_with(" ok")).map(Into::into).collect();
        lines.sort();
        lines
    };
    let at_home = passed(lab.sh("node1", suite).ok());
    let (_guest, in_house) = house_on(&lab, "node2");
    let away = passed(lab.sh("node2", &format!("{in_house} {suite}")).ok());
    assert!(at_home.len() > 350, "only {} cases pass at home", at_home.len());
    // One case skips itself by the kind of file system, which home tells only to guests.
    let is_lacking = |case: &&String| !away.contains(case) && !case.starts_with("link::link_count_max ");
    let lacking: Vec<&String> = at_home.iter().filter(is_lacking).collect();
    assert!(lacking.is_empty(), "{lacking:#?}");
}

#[test]
fn a_file_has_what_was_written_wherever_its_writer_goes() {
    require_labs!();
    let Some(lab) = lab_with(3, "fsx") else { return };
    lab.put("fsx.toml", FSX);
    let (end, mut moves) = (end(), 0);
    let mut ways = ["node2", "node3", "home", "node3", "node2", "home"].into_iter().cycle();
    for seed in 1.. {
        let fsx = format!("/srv/fsx -f /srv/fsx.toml -S {seed} -N 2000 file");
        // With some seeds, such as 519, fsx allocates 0 bytes, which fails on any file system.
        if lab.sh("node1", &format!("cd /srv/t && {fsx} 2>&1 | tail -n 1")).stdout.contains(" 0x0 bytes)") {
            continue;
        }
        let mut job = lab.start("node1", &format!("cd /srv/t && mosrun -J fsx {fsx}"));
        while job.runs() {
            let to = ways.next().expect("a circle");
            // The job may not have begun yet, may have ended, or may be there already.
            moves += u32::from(lab.sh("node1", &format!("migrate job:fsx {to}")).status == 0);
            std::thread::sleep(Duration::from_millis(if to == "home" { 20 } else { 500 }));
        }
        assert!(job.end().ok().contains("A-OK"), "seed {seed}");
        if Instant::now() > end && moves >= 6 {
            eprintln!("fsx: {seed} runs, {moves} moves");
            return assert_eq!(lab.sh("node1", "mosctl history | grep retreat").stdout, "");
        }
    }
}

/// One node writes each file anew, with other contents than before. When it has closed the file, the two others must find
/// these contents, though they have the old ones in their caches.
#[test]
fn a_close_on_one_node_shows_at_the_next_open_on_the_others() {
    require_labs!();
    let Some(lab) = lab_with(3, "fio") else { return };
    let nodes = ["node1", "node2", "node3"];
    // fio makes a System V segment at its start, for which a job goes home. So it runs beside guests.
    let [(_second, in_house), (_third, _)] = ["node2", "node3"].map(|node| house_on(&lab, node));
    let run = |node: &str, options: &str| {
        let place = if node == "node1" { "" } else { in_house };
        let fio = "/srv/fio --clocksource=clock_gettime --disk_util=0 --name=/srv/t/file --size=2m \
             --invalidate=0 --verify=pattern --verify_state_save=0";
        lab.sh(node, &format!("{place} {fio} {options}")).ok();
    };
    let ways = ["psync --bs=4k", "sync --bs=1m", "pvsync --bs=128k", "psync --bs=2m"];
    let end = end();
    for turn in (0..).take_while(|&turn| turn < ways.len() || Instant::now() < end) {
        let options =
            format!("--ioengine={} --verify_pattern={:#x}", ways[turn % ways.len()], 0x1234_0001 + turn);
        run(nodes[turn % 3], &format!("{options} --rw=randwrite --do_verify=0"));
        [1, 2, 0].into_iter().for_each(|next| run(nodes[(turn + next) % 3], &format!("{options} --rw=read")));
    }
}
