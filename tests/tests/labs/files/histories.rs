//! Tests that processes at home and on two hosts see only histories of their files that one machine could have given
//! (`programs/files/histories`). Each seed runs twice: at home, and as a job under moves and cuts. All results must be equal.
//!
//! `HISTORY_SECONDS=N` tries seeds for so long, and `HISTORY_SEED=N` names the first one.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};
use systest::lab::{Lab, Running};
use systest::setting;

const SOURCES: [(&str, &str); 3] = [
    ("players.c", include_str!("../../../programs/files/histories/players.c")),
    ("calls.c", include_str!("../../../programs/files/histories/calls.c")),
    ("races.c", include_str!("../../../programs/files/histories/races.c")),
];
const ROUNDS: usize = 6;
const PLAYERS: usize = 6;

/// One run of the players, in a folder of its own.
struct Run<'a> {
    lab: &'a Lab,
    folder: &'static str,
}

impl Run<'_> {
    /// The seed also decides whether the players are root, and whether their files are in memory.
    fn start(&self, seed: u64, how: &str) -> Running {
        let user = if seed % 2 == 1 { self.lab.user() } else { "root".into() };
        let (folder, in_memory) = (self.folder, seed % 4 == 2 || seed % 8 == 7);
        let script = format!(
            "set -e; mkdir -m 777 /srv/{folder} /srv/{folder}/files; cd /srv/{folder}
             if {in_memory}; then mount -t tmpfs files files; fi
             cd files; mkdir small large; mount -t tmpfs -o size=128k small small; mount -t tmpfs -o size=4g large large
             /srv/players {seed} {ROUNDS} $(id -u {user}) {how} >>../said 2>&1"
        );
        self.lab.start("node1", &script)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.lab.srv("node1", self.folder).join(name)).unwrap_or_default()
    }

    fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(&self.read(name)).into_owned()
    }

    /// The notes of all players, in the order of the steps.
    fn history(&self) -> Vec<String> {
        let all: String = (0..PLAYERS).map(|player| self.text(&format!("log.{player}"))).collect();
        let mut lines: Vec<String> = all.lines().map(Into::into).collect();
        lines.sort_by_key(|line| step_of(line));
        lines
    }

    /// Moves a player or cuts a node off at random moments, until the run ends. Returns the numbers of moves and cuts.
    fn disturb(&self, running: &mut Running, seed: u64) -> (usize, usize) {
        let mut state = seed;
        let mut below = |limit: u64| {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (state >> 33) % limit
        };
        let (mut moves, mut cuts) = (0, 0);
        while running.runs() {
            sleep(Duration::from_millis(below(600)));
            let (pids, node) = (self.read("pids"), format!("node{}", 1 + below(3)));
            let Some(&pid) = pids.as_chunks().0.get([0, 1, 1, 2, 2, 3, 3, 4][below(8) as usize]) else {
                continue;
            };
            let how = ["", "--stop", "--post-copy"][below(3) as usize];
            let moving =
                self.lab.start("node1", &format!("migrate {how} {} {node}", i32::from_ne_bytes(pid)));
            if below(12) == 0 || (moves, cuts) == (2, 0) {
                sleep(Duration::from_millis(below(200)));
                self.lab.verb("partition", &[&format!("node{}", 1 + below(3))]).ok();
                // The guests are paused in a long cut.
                sleep(Duration::from_millis(if cuts > 0 && below(4) == 0 { 5000 } else { below(1000) }));
                self.lab.verb("heal", &[]).ok();
                cuts += 1;
            }
            // A move may be refused, or cross another one.
            moves += usize::from(moving.end().status == 0);
        }
        (moves, cuts)
    }

    /// Checks the end, at which a disk has filled. Its error may come late, but then the job must not succeed.
    fn check_full_disk(&self, seed: u64) {
        let said = self.text("said");
        let told = |what| said.lines().find_map(|line| line.strip_prefix(what)?.split_once(' '));
        // A guest that is moved after such a loss is ended before it can tell.
        let was_ended = said.contains("a write that home could not make").then_some(("more", "ENOSPC"));
        let (Some((accepted, error)), Some((kept, end))) = (told("accepted ").or(was_ended), told("kept "))
        else {
            panic!("seed {seed}: {said}");
        };
        assert_eq!(
            (error, end),
            ("ENOSPC", if accepted == kept { "success" } else { "failure" }),
            "seed {seed}: {said}"
        );
    }

    fn remove(self) {
        let script = "umount -l $0/files/small $0/files/large; umount -ql $0/files; rm -r $0";
        self.lab.sh("node1", &script.replace("$0", &format!("/srv/{}", self.folder))).ok();
    }
}

fn step_of(line: &str) -> Option<usize> {
    line.split_once(':')?.0.parse().ok()
}

#[test]
fn random_calls_on_three_nodes_have_the_results_of_one_machine() {
    let lab = still_lab!(3);
    for (name, source) in SOURCES {
        lab.put(name, source);
    }
    lab.sh("node1", "cd /srv && cc players.c -o players").ok();
    let end = Instant::now() + Duration::from_secs(setting("HISTORY_SECONDS", 10));
    let mut rounds_away = 0;
    for seed in setting("HISTORY_SEED", 1).. {
        let [at_home, apart] = ["home", "apart"].map(|folder| Run { lab: &lab, folder });
        assert_eq!(at_home.start(seed, "").end().status, 0, "seed {seed} at home: {}", at_home.text("said"));
        let mut running = apart.start(seed, "job");
        let (moves, cuts) = apart.disturb(&mut running, seed);
        let (status, said) = (running.end().status, apart.text("said"));
        let (wanted, found) = (at_home.history(), apart.history());
        // After a failure, the notes of the last round are missing.
        let mut pairs = wanted.iter().zip(&found).take_while(|(one, other)| step_of(one) == step_of(other));
        if let Some(at) = pairs.position(|(one, other)| one != other) {
            let before = wanted[at.saturating_sub(40)..at].join("\n");
            panic!("{before}\nseed {seed} differs\nat home: {}\napart:   {}\n{said}", wanted[at], found[at]);
        }
        assert_eq!((status, found.len()), (0, wanted.len()), "seed {seed}: {said}{}", apart.text("moves"));
        let away = said.lines().filter(|line| *line == "away").count();
        println!(
            "seed {seed}: {} steps, {moves} moves, {cuts} cuts, {away} times a player ended a round away",
            found.len()
        );
        rounds_away += away;
        for run in [at_home, apart] {
            run.check_full_disk(seed);
            run.remove();
        }
        if Instant::now() > end {
            break;
        }
    }
    assert!(rounds_away >= ROUNDS, "the players were hardly away");
}
