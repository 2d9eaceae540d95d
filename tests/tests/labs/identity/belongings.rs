//! Tests that kernel state of a process is there after each move, and that nothing a process has is in the way of its
//! moves.

use systest::lab::{Lab, wait_for};

/// A lab without a balancer, with a program in `/srv` of its first node.
fn lab_with(program: &str) -> Lab {
    let lab = Lab::still(2, &[]);
    lab.put("job.py", program);
    lab
}

fn has_said(lab: &Lab, words: &str) {
    wait_for(words, || {
        let said = std::fs::read_to_string(lab.srv("node1", "said")).ok()?;
        assert!(!said.contains("wrong"), "{said}");
        said.contains(words).then_some(())
    });
}

/// A process with one of everything that it may set, which it checks again and again.
const ONE_OF_EACH: &str = include_str!("../../../programs/identity/belongings/one_of_each.py");

#[test]
fn one_of_each_moves_to_and_fro() {
    require_labs!();
    let lab = lab_with(ONE_OF_EACH);
    let busy: Vec<_> =
        (0..2).map(|_| lab.start("node2", "exec timeout 600 sh -c 'while :; do :; done'")).collect();
    let running = lab.start("node1", "exec mosrun -J each python3 /srv/job.py > /srv/said");
    has_said(&lab, "ready");
    lab.migrate_along("each", ["node2", "home"].repeat(4));
    lab.migrate("each", "node2");
    lab.put("stop", "");
    has_said(&lab, "all is there");
    running.end().ok();
    drop(busy);
}

/// A guest that maps nearly all of its address space. The other mappings of its deputy must make way.
const TAKES_ALL_PLACES: &str = include_str!("../../../programs/identity/belongings/takes_all_places.py");

#[test]
fn what_a_guest_has_mapped_is_not_in_its_way_home() {
    require_labs!();
    let lab = lab_with(TAKES_ALL_PLACES);
    let running = lab.start("node1", "exec mosrun -J wide python3 /srv/job.py > /srv/said");
    has_said(&lab, "ready");
    lab.migrate("wide", "node2");
    lab.put("map", "");
    has_said(&lab, "mapped");
    lab.migrate_along("wide", ["home", "node2", "home"]);
    lab.put("stop", "");
    running.end().ok();
    has_said(&lab, "all is there");
}

/// A process that has all the descriptors that it may have, in an order of its own.
const ALL_DESCRIPTORS: &str = include_str!("../../../programs/identity/belongings/all_descriptors.py");

#[test]
fn who_has_used_all_descriptors_moves() {
    require_labs!();
    let lab = lab_with(ALL_DESCRIPTORS);
    let feed = "mkfifo /srv/feed; exec mosrun -J many python3 /srv/job.py > /srv/said < /srv/feed";
    let running = lab.start("node1", feed);
    lab.await_file("feed");
    let mut input = std::fs::OpenOptions::new().write(true).open(lab.srv("node1", "feed")).expect("a pipe");
    let mut look = |times: usize| {
        std::io::Write::write_all(&mut input, b"x").expect("it reads");
        has_said(&lab, &"looked\n".repeat(times));
    };
    has_said(&lab, "ready");
    for (round, how) in ["", "--post-copy"].into_iter().enumerate() {
        lab.migrate("many", &format!("{how} node2"));
        look(2 * round + 1);
        lab.migrate("many", &format!("{how} home"));
        look(2 * round + 2);
    }
    drop(input);
    running.end().ok();
    has_said(&lab, "all is there");
}
