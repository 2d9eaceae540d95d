//! Tests families that make calls of many kinds at random (`actors.py`, `apart.py`). Each result must be that of a run that is never moved.

use crate::steps::lab;
use std::fs;
use systest::require_labs;

const STEPS: u64 = 800;

/// Runs the family at home, and then under moves of all manners. It prints the first lines that differ.
const COMPARE: &str = r#"cd /srv/jobs; mkdir -m 777 home$seed away$seed
run() { (cd $1$seed && setsid -w $as_user $2 /usr/bin/python3 -S ../actors.py $seed $steps >../$1.out 2>&1); }
run home
run away 'timeout 120 mosrun -J actors --on node2' & job=$!
while kill -0 $job 2>/dev/null; do
    migrate $(shuf -n1 -e -- '' '' --stop --post-copy) job:actors node$(shuf -n1 -i1-3) >/dev/null 2>&1 && echo moved >&2
done
diff home.out away.out | head -4"#;

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn random_calls_of_a_family_have_the_results_that_they_have_at_home() {
    require_labs!();
    let (first, runs) = (number("ACTORS_SEED", 1), number("ACTORS_RUNS", 2));
    let lab = lab();
    fs::write(lab.srv("node1", "jobs/actors.py"), include_str!("../../programs/actors.py")).expect("written");
    let user = lab.user();
    let mut moves = 0;
    for seed in first..first + runs {
        let as_user = match seed % 2 {
            0 => format!("setpriv --reuid {user} --regid $(id -g {user}) --clear-groups"),
            _ => String::new(),
        };
        let ran = lab.sh("node1", &format!("seed={seed} steps={STEPS} as_user=\"{as_user}\"; {COMPARE}"));
        moves += ran.stderr.matches("moved").count();
        assert_eq!(ran.ok(), "", "seed {seed}");
        let said = fs::read_to_string(lab.srv("node1", "jobs/away.out")).expect("its results");
        assert!(
            said.lines().count() as u64 > STEPS / 2 && !said.contains("Traceback"),
            "seed {seed}: {said}"
        );
    }
    assert!(moves > 0, "the family was never moved");
}

#[test]
fn workers_on_several_nodes_have_the_results_that_they_have_at_home() {
    require_labs!();
    let (first, runs) = (number("ACTORS_SEED", 1), number("ACTORS_RUNS", 1));
    let lab = lab();
    fs::write(lab.srv("node1", "jobs/apart.py"), include_str!("../../programs/apart.py")).expect("written");
    for seed in first..first + runs {
        let run = |how: &str, nodes: &str| {
            let command = format!("{how} /usr/bin/python3 -S ../apart.py {seed} {STEPS} {nodes}");
            lab.sh("node1", &format!("cd $(mktemp -d -p /srv/jobs) && {command}")).ok()
        };
        let (at_home, apart) = (run("", ""), run("mosrun", "node2 node3 node2 node3 node1"));
        assert_eq!(at_home.lines().zip(apart.lines()).find(|(one, other)| one != other), None, "seed {seed}");
        assert_eq!(apart.lines().count() as u64, STEPS - 1);
    }
}
