//! Tests children that are forked while their parent's memory is on its way.

use crate::steps::{await_step, go_on, start, tour};
use std::fs;

/// Always has a young child. After each fork, both change and drop other pages. The child checks all of its memory, and
/// tells if it has moved and still has the pages in common.
const FORKER: &str = include_str!("../../../programs/memory/late_children/forker.py");

#[test]
fn they_keep_their_parents_pages_in_common_and_have_their_own() {
    let lab = still_lab!(3);
    lab.set("migration_bandwidth=60000000");
    lab.set("keep_memory_ms=0");
    let running = start(&lab, FORKER);
    await_step(&lab, "0");
    go_on(&lab, "0");
    let take = |name: &str| fs::remove_file(lab.srv("node1", &format!("jobs/{name}"))).is_ok();
    // The freeze may come between two children.
    let mut unproven = vec!["node2", "node3", "home"];
    for to in unproven.clone().into_iter().cycle().take(30) {
        lab.migrate("away", to);
        take("turn");
        await_step(&lab, "turn");
        if take("kept") {
            unproven.retain(|other| *other != to);
        }
        if unproven.is_empty() {
            break;
        }
    }
    go_on(&lab, "end");
    running.end().ok();
    assert!(unproven.is_empty(), "{unproven:?}");
}

/// Goes to another folder while it is away, and always has children there that want a deputy, as they write their PIDs.
const IN_A_FOLDER: &str = r#"
wait("0"); os.mkdir("build"); os.chdir("build")
def child():
    os.write(os.open("/srv/jobs/pid", os.O_WRONLY | os.O_CREAT), b"%d\n" % os.getpid()); time.sleep(0.02)
    if os.getcwd() != "/srv/jobs/build": print(os.getcwd(), flush=True)
    os._exit(0)
while not os.path.exists("/srv/jobs/end.on"):
    for _ in range(6): os.fork() or child()
    for _ in range(6): os.wait()
"#;

#[test]
fn a_child_that_gets_its_deputy_during_a_move_keeps_its_working_directory() {
    let lab = still_lab!(3);
    let running = start(&lab, IN_A_FOLDER);
    tour(&lab, &["node2"]);
    await_step(&lab, "pid");
    // A move fails if a child ends in the wrong moment.
    let moves = "for n in $(seq 18); do migrate $([ $((n % 3)) = 0 ] || echo --stop) job:away node$((2 + n % 2)); done; :";
    let moved = lab.sh("node1", moves).ok();
    go_on(&lab, "end");
    assert_eq!(running.end().ok(), "");
    assert!(moved.matches(" -> ").count() >= 6, "{moved}");
}

/// Always has young children in two folders that no path of theirs leads to: a removed one, and one below a closed folder.
const WITHOUT_PATHS: &str = include_str!("../../../programs/memory/late_children/without_paths.py");

#[test]
fn a_child_without_a_deputy_moves_in_a_folder_that_its_path_does_not_lead_to() {
    move_between_turns(WITHOUT_PATHS);
}

/// Moves a program in all directions, each time just after it has begun another turn.
fn move_between_turns(program: &str) {
    let lab = still_lab!(3);
    let running = start(&lab, program);
    tour(&lab, &["node2"]);
    for to in ["node3", "node2", "home", "node3", "home --stop", "node2", "node3 --stop"] {
        let _ = fs::remove_file(lab.srv("node1", "jobs/turn"));
        await_step(&lab, "turn");
        lab.migrate("away", to);
    }
    go_on(&lab, "end");
    assert_eq!(running.end().ok(), "");
}

/// Always has a young child that holds a folder by `O_PATH`, as `cp` and `install` do, and then reads it.
const WITH_A_PLACE: &str = r#"
os.makedirs("folder/inner"); wait("0")
while not os.path.exists("end.on"):
    if os.fork() == 0:
        place = os.open("folder", os.O_PATH); time.sleep(0.4)
        os._exit(os.listdir(os.open(".", os.O_RDONLY, dir_fd=place)) != ["inner"])
    assert os.wait()[1] == 0
    open("turn", "w").close()
"#;

#[test]
fn a_child_reads_a_folder_whose_place_it_has_brought_along() {
    move_between_turns(WITH_A_PLACE);
}
