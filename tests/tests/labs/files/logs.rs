//! Tests logs that are written on several nodes at once.

use systest::lab::{Lab, wait_until};

/// Waits while there is a file `wait`. Appends numbered lines to its output until there is a file `enough`. Then it leaves their number in a file of its name.
const LOGGER: &str = r#"my ($name, $n) = (shift, 0);
    select undef, undef, undef, 0.01 while -e 'wait';
    until (-e 'enough') { syswrite STDOUT, "$name " . $n++ . ' ' . 'x' x ($n % 61) . "\n" or die for 1..200; select undef, undef, undef, 0.01 }
    open F, ">$name.lines"; print F $n"#;

/// Checks that a log has each line of these loggers once, whole and in its order.
fn check_log(lab: &Lab, names: &[&str]) {
    let log = lab.read("log");
    let mut next = vec![0; names.len()];
    for line in log.lines() {
        let of = names
            .iter()
            .position(|name| line.starts_with(name))
            .unwrap_or_else(|| panic!("a broken line: {line}"));
        assert_eq!(line, format!("{} {} {}", names[of], next[of], "x".repeat((next[of] + 1) % 61)));
        next[of] += 1;
    }
    for (name, lines) in names.iter().zip(next) {
        assert_eq!(lab.read(&format!("{name}.lines")), lines.to_string());
    }
}

fn lab_with_logger() -> Lab {
    let lab = Lab::still(3, &[]);
    lab.put("logger.pl", LOGGER);
    lab
}

/// Waits until the log has grown by some lines.
fn await_lines(lab: &Lab) {
    let before = lab.length("log");
    wait_until("further lines", || lab.length("log") > before + 50_000);
}

#[test]
fn loggers_on_several_nodes_lose_no_line_while_they_move() {
    log_from_three_nodes(">>log");
}

#[test]
fn loggers_that_share_a_position_lose_no_line_while_they_move() {
    log_from_three_nodes(">log");
}

fn log_from_three_nodes(output: &str) {
    require_labs!();
    let lab = lab_with_logger();
    let script = "cd /srv && touch wait && { mosrun -J one perl logger.pl one & mosrun -J two perl logger.pl two & perl logger.pl home; wait; }";
    let running = lab.start("node1", &format!("{script} {output}"));
    ["one", "two"].into_iter().for_each(|job| _ = lab.await_job("node1", job));
    lab.migrate("two", "node3");
    lab.sh("node1", "rm /srv/wait").ok();
    await_lines(&lab);
    for to in ["node2", "home", "node2", "node3", "node2", "home"] {
        lab.migrate("one", to);
        await_lines(&lab);
    }
    lab.sh("node1", "touch /srv/enough").ok();
    running.end().ok();
    check_log(&lab, &["one", "two", "home"]);
}

#[test]
fn a_restart_from_a_checkpoint_repeats_no_line() {
    require_labs!();
    let lab = lab_with_logger();
    let running = lab.start_away("one", "cd /srv && mosrun -J one -A 1h -C /srv/c perl logger.pl one >>log");
    for _ in 0..2 {
        await_lines(&lab);
        lab.sh("node1", "mosctl checkpoint job:one").ok();
    }
    await_lines(&lab);
    lab.verb("kill", &["node2"]).ok();
    lab.await_restart();
    lab.sh("node1", "touch /srv/enough").ok();
    running.end().ok();
    check_log(&lab, &["one"]);
}
