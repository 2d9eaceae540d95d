//! Compares random sets of descriptors, which change at random, in a job that moves and in a twin that stays. After
//! each move, both must see the same.

use systest::lab::wait_until;

/// A program whose descriptors follow from a seed. While it waits for the next step, it closes, copies, opens and moves
/// its descriptors all the time, and puts them back, so that each move finds it in the middle of that.
const OPENS_AND_CLOSES: &str = include_str!("../../../programs/io/descriptors/opens_and_closes.py");

#[test]
fn descriptors_are_what_they_would_be_without_a_move() {
    let seed: u32 = systest::setting("DESCRIPTORS_SEED", rand::random());
    println!("DESCRIPTORS_SEED={seed}");
    let lab = still_lab!(2);
    lab.put("job.py", OPENS_AND_CLOSES);
    let moves = ["node2", "home", "node2", "home"];
    let start = |name: &str, with: &str| {
        lab.start(
            "node1",
            &format!("exec {with} python3 /srv/job.py {seed} /srv/{name} {} > /srv/{name}.said", moves.len()),
        )
    };
    let running = [start("moved", "mosrun -J moved"), start("twin", "")];
    let said =
        |name: &str| std::fs::read_to_string(lab.srv("node1", &format!("{name}.said"))).unwrap_or_default();
    for (step, to) in moves.iter().enumerate() {
        let words = format!("step {step}\n");
        wait_until(&words, || ["moved", "twin"].iter().all(|name| said(name).contains(&words)));
        lab.migrate("moved", to);
        lab.put(&format!("step{step}"), "");
        let seen = format!("seen {step}\n");
        wait_until(&seen, || ["moved", "twin"].iter().all(|name| said(name).contains(&seen)));
        let look = |name: &str| lab.read(&format!("{name}.{step}"));
        let (moved, twin) = (look("moved"), look("twin"));
        let different = moved.lines().zip(twin.lines()).find(|(moved, twin)| moved != twin);
        assert_eq!((different, moved.len()), (None, twin.len()), "step {step}, to {to}");
    }
    running.into_iter().for_each(|one| drop(one.end().ok()));
}

/// Opens a FIFO twice, without Python's own repetition: first through moves and signals with `SA_RESTART`, then until a
/// signal without it.
const OPENS_A_FIFO: &str = include_str!("../../../programs/io/descriptors/opens_a_fifo.py");

#[test]
fn the_wait_for_the_other_end_of_a_fifo_outlasts_moves_and_signals() {
    let lab = still_lab!(3);
    let job = crate::steps::start(&lab, OPENS_A_FIFO);
    crate::steps::tour(&lab, &["node2"]);
    for to in ["node3", "home", "node2"] {
        std::thread::sleep(std::time::Duration::from_millis(200));
        lab.migrate("away", to);
    }
    lab.sh("node1", "timeout 180 sh -c 'echo word >/srv/jobs/fifo'").ok();
    crate::steps::pass_at(&lab, "1", "node2");
    assert_eq!(job.end().ok(), "b'word\\n'\n-1 4\n");
}
