//! A job that gets another home goes on seeing the device and inode numbers of its files, or stays.

use super::homes::{as_user, lab};
use systest::lab::Lab;

/// Waits until the job has compared all numbers once more.
fn await_round(lab: &Lab) {
    let lines = lab.until("node1", "[ -s /data/log ] && wc -l </data/log");
    lab.until(
        "node1",
        &format!("[ $(wc -l </data/log) -gt $(({} + 1)) ] || grep Error /data/log", lines.trim()),
    );
    assert_eq!(lab.sh("node1", "grep -v '^[0-9]*$' /data/log").stdout, "");
}

#[test]
fn sqlite_goes_on_in_the_scratch_through_changes_of_home_and_moves() {
    let Some(lab) = lab(3) else { return };
    lab.put("same.py", include_str!("../../../programs/recovery/homes/same_numbers.py"));
    as_user(&lab, "node1", "cp /srv/same.py .; touch input; mosrun --detach -J same -o log python3 same.py")
        .ok();
    // As a guest, it has had a stat cache before its first change of home.
    let steps = ["migrate job:same node3", "mosctl rehome job:same node2", "mosctl rehome job:same node1"];
    let homes = ["node1", "node1", "node2", "node1", "node1", "node2"];
    for (step, home) in steps.iter().cycle().zip(homes) {
        await_round(&lab);
        as_user(&lab, home, step).ok();
    }
    await_round(&lab);
    assert_eq!(as_user(&lab, "node1", "touch end; mosctl wait job:same || cat log").ok(), "");
}

/// Starts the C program as the job `same`, built with this compiler.
fn start(lab: &Lab, compiler: &str) {
    lab.put("same.c", include_str!("../../../programs/recovery/homes/same_numbers.c"));
    as_user(lab, "node1", &format!("{compiler} -o same /srv/same.c; mosrun --detach -J same -o log ./same"))
        .ok();
    lab.until("node1", "grep ready /data/log");
    // The copy must not get the original's numbers by chance.
    lab.sh("node2", "touch /tmp/taken-$(seq -s ' /tmp/taken-' 50)").ok();
}

#[test]
fn a_static_program_sees_its_numbers_at_each_home() {
    let Some(lab) = lab(2) else { return };
    start(&lab, "cc -static");
    // It is nearly always in stat(2), so the first change of a new job meets that call.
    for _ in 0..4 {
        let script = "mosctl rehome job:same node2 && mosctl rehome job:same node1 && touch close end && mosctl wait job:same
            status=$?; rm close end log; [ $status = 0 ] && mosrun --detach -J same -o log ./same";
        as_user(&lab, "node1", script).ok();
        lab.until("node1", "grep ready /data/log");
    }
}

#[test]
fn a_program_without_glibc_stays_while_it_has_a_file_of_its_scratch_open() {
    let Some(lab) = lab(2) else { return };
    if lab.sh("node1", "command -v musl-gcc").status != 0 {
        return systest::skip("needs musl-gcc");
    }
    start(&lab, "musl-gcc -static");
    as_user(&lab, "node1", "mosctl rehome job:same node2")
        .complains("/held, which has another device or inode");
    as_user(&lab, "node1", "touch close").ok();
    lab.until("node1", "grep closed /data/log");
    as_user(&lab, "node1", "mosctl rehome job:same node2 && touch end && mosctl wait job:same").ok();
}
