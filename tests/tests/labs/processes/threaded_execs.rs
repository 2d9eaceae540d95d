//! An exec kills the other threads of its process, waits for their ends, and keeps each tracer out meanwhile.
//! `STORM_MOVES` sets the number of moves and dumps.

use systest::lab::wait_until;
use systest::setting;

#[test]
fn an_exec_ends_threads_that_wait_for_home_or_for_a_tracer() {
    let moves = setting("STORM_MOVES", 12);
    let lab = still_lab!(3);
    lab.put("execs.c", include_str!("../../../programs/processes/threaded_execs/threaded_execs.c"));
    lab.sh("node1", "cd /srv && cc -w -pthread execs.c -o execs && mkfifo empty full lonely").ok();
    let mut job = lab.start("node1", "cd /srv && mosrun -J execs ./execs 0 </dev/null");
    let pid = lab.await_job("node1", "execs");
    let turns = || lab.length("turns");
    let manners = ["", "--stop", "--post-copy"].iter().cycle();
    let tour = ["node2", "home", "node3", "node2", "home"].iter().cycle().zip(manners);
    let dumps = std::iter::repeat_n(format!("migckpt dump {pid} --leave-running --to /srv/image"), moves);
    let mut failed = Vec::new();
    for order in dumps.chain(tour.map(|(to, manner)| format!("migrate {manner} job:execs {to}")).take(moves))
    {
        failed.extend(Some(lab.sh("node1", &order)).filter(|done| done.status != 0).map(|done| done.stderr));
        let before = turns();
        wait_until("further programs", || turns() > before + 4 || !job.runs());
        assert!(job.runs(), "after {order}: {:?} {failed:#?}", job.end());
    }
    lab.put("end", "");
    assert_eq!(job.end().ok(), "");
    // An order may meet one new program after the other, and give up.
    assert!(failed.len() <= 1 + moves / 50, "{failed:#?}");
}
