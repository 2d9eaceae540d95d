//! Tests guests that read small files and append to logs by their trays. Nobody may see a difference.

use crate::lookers::{Looker, lookers};
use std::fs;
use systest::lab::{Lab, wait_for};
use systest::require_labs;

/// Leaves a test if the C library has other calls than those that are led to a tray.
macro_rules! require_trays {
    () => {
        require_labs!();
        let said = std::process::Command::new("getconf").arg("GNU_LIBC_VERSION").output();
        if !said.is_ok_and(|said| said.stdout[..] >= b"glibc 2.36"[..]) {
            return skips::skip_this("trays need glibc 2.36");
        }
    };
}

/// The lookers, with the functions of `trays.py`.
fn with_trays(options: &str) -> (Lab, Looker, Looker) {
    let (lab, mut home, mut away) = lookers(options);
    fs::write(lab.srv("node1", "trays.py"), include_str!("../../programs/trays.py")).expect("written");
    for looker in [&mut home, &mut away] {
        looker.ask("exec(open('trays.py').read(), globals())");
    }
    (lab, home, away)
}

#[test]
fn a_file_on_a_tray_shows_each_change_at_once() {
    require_trays!();
    let (lab, _, mut away) = with_trays("");
    let at_home = [
        ("echo more >>f", r"b'old\nmore\n'"),
        ("printf new 1<>f", r"b'new\n'"),
        (": >f", "b''"),
        ("echo new >g && mv g f", r"b'old\n'"),
        ("ln f g && printf new 1<>g", r"b'new\n'"),
    ];
    for (number, (change, now)) in at_home.into_iter().enumerate() {
        away.ask(&format!("(fd := on_tray('w{number}/d/f'))"));
        lab.sh("node1", &format!("cd /srv/w{number}/d && {change}")).ok();
        assert_eq!(away.ask("whole(fd)"), now, "{change}");
    }
    let own = [
        ("os.write(os.open(path, os.O_WRONLY), b'new')", r"b'new\n'"),
        ("os.truncate(path, 1)", "b'o'"),
        ("os.open(path, os.O_WRONLY | os.O_TRUNC)", "b''"),
        ("maps.append(mmap.mmap(os.open(path, os.O_RDWR), 0)), maps[0].write(b'new')", r"b'new\n'"),
        ("os.dup2(os.open('rest/0/2', os.O_RDONLY), fd)", r"b'1\n2\n'"),
        ("os.dup2(os.open(path, os.O_WRONLY), fd)", "EBADF"),
    ];
    // From an older host, a guest goes home for such a mapping.
    let own =
        own.into_iter().filter(|(change, _)| !change.contains("mmap") || linux::kernel::version() >= (6, 7));
    for (number, (change, now)) in (10..).zip(own) {
        away.ask(&format!("(fd := on_tray(path := 'w{number}/d/f'))"));
        assert_eq!(away.ask(&format!("[({change}), outcome(whole, fd)].pop()")), now, "{change}");
    }
    away.ask("(fd := on_tray('w19/d/f'))");
    assert_eq!(
        away.ask("in_child(lambda: not has_tray() and whole(fd) == b'old\\n'), os.isatty(fd)"),
        "(True, False)"
    );
    let write = "import mmap, os, time; mmap.mmap(os.open('/srv/w19/d/f', os.O_RDWR), 0).write(b'new'); time.sleep(999)";
    let _writer = lab.start("node1", &format!("python3 -c \"{write}\""));
    wait_for("a write through memory", || (away.ask("whole(fd)") == r"b'new\n'").then_some(()));
}

#[test]
fn appends_without_a_request_are_there_for_the_next_call() {
    require_trays!();
    let (lab, mut home, mut away) = with_trays("");
    for flag in ["os.O_APPEND", "0"] {
        lab.sh("node1", &format!("mkdir /srv/home{flag} /srv/away{flag}")).ok();
        assert_eq!(home.ask(&format!("os.chdir('/srv/home{flag}') or failures({flag})")), "[]");
        assert_eq!(
            away.ask(&format!("os.chdir('/srv/away{flag}') or failures({flag}), has_tray()")),
            "([], True)"
        );
    }
}

#[test]
fn appends_are_home_before_the_next_word_and_the_end() {
    require_trays!();
    let (lab, _, mut away) = with_trays("");
    let length = |name: &str| fs::metadata(lab.srv("node1", name)).expect("there").len().to_string();
    for number in 0..20 {
        assert_eq!(away.ask(&format!("rush(append('said{number}'))")), length(&format!("said{number}")));
    }
    // Nothing follows these appends, and home sees them all the same.
    away.ask(
        "(fd := append('quiet')), print(flush=True), rush(fd), os.write(fd, b'last'), sys.stdin.readline()",
    );
    wait_for("the last append", || {
        fs::read(lab.srv("node1", "quiet")).ok()?.ends_with(b"last").then_some(())
    });
    for (name, end) in [
        ("exit", "os._exit(0)"),
        ("kill", "os.kill(os.getpid(), 9)"),
        ("exec", "os.execv('/bin/true', ['true'])"),
    ] {
        let program = format!(
            "import os, time; exec(open('trays.py').read())\nwhile not os.path.exists('{name}'): time.sleep(0.01)\n\
             fd = append('{name}'); rush(fd); os.write(fd, b'last'); {end}"
        );
        fs::write(lab.srv("node1", "ends.py"), program).expect("written");
        let running =
            lab.start("node1", &format!("cd /srv && mosrun -J {name} python3 ends.py; tail -c 4 {name}"));
        lab.await_job("node1", name);
        lab.migrate(name, "node2");
        fs::write(lab.srv("node1", name), "").expect("written");
        assert_eq!(running.end().ok(), "last");
    }
}

/// Waits while there is a file `wait`. Appends numbered lines to its output until there is a file `enough`. Then it leaves their number in a file of its name.
const LOGGER: &str = r#"my ($name, $n) = (shift, 0);
    select undef, undef, undef, 0.01 while -e 'wait';
    until (-e 'enough') { syswrite STDOUT, "$name " . $n++ . ' ' . 'x' x ($n % 61) . "\n" or die for 1..5000; select undef, undef, undef, 0.01 }
    open F, ">$name.lines"; print F $n"#;

/// Checks that a log has each line of these loggers once, whole and in its order.
fn check_log(lab: &Lab, names: &[&str]) {
    let log = fs::read_to_string(lab.srv("node1", "log")).expect("a log");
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
        assert_eq!(
            fs::read_to_string(lab.srv("node1", &format!("{name}.lines"))).ok(),
            Some(lines.to_string())
        );
    }
}

fn lab_with_logger() -> Lab {
    let lab = Lab::up_with(3, &["--cpus-per-node", "0"]);
    lab.sh("node1", "mosctl policy set balance=off").ok();
    fs::write(lab.srv("node1", "logger.pl"), LOGGER).expect("written");
    lab
}

/// Waits until a guest of a node has a tray. Shepherds have trays too.
fn await_tray(lab: &Lab, node: &str, program: &str) {
    let look = format!("for pid in $(pgrep -x {program}); do grep mos-tray /proc/$pid/maps; done");
    wait_for("a tray", || (!lab.sh(node, &look).stdout.is_empty()).then_some(()));
}

#[test]
fn loggers_on_several_nodes_lose_no_line_while_they_move() {
    require_trays!();
    log_from_three_nodes(">>log");
}

#[test]
fn loggers_that_share_a_position_lose_no_line_while_they_move() {
    require_trays!();
    log_from_three_nodes(">log");
}

fn log_from_three_nodes(output: &str) {
    let lab = lab_with_logger();
    let script = "cd /srv && touch wait && { mosrun -J one perl logger.pl one & mosrun -J two perl logger.pl two & perl logger.pl home; wait; }";
    let running = lab.start("node1", &format!("{script} {output}"));
    ["one", "two"].into_iter().for_each(|job| _ = lab.await_job("node1", job));
    lab.migrate("two", "node3");
    lab.sh("node1", "rm /srv/wait").ok();
    await_tray(&lab, "node3", "perl");
    for to in ["node2", "home", "node2", "node3", "node2", "home"] {
        lab.migrate("one", to);
        // At a shared position, a logger first has to make up for what the others have written during its move.
        if to == "node2" && output == ">>log" {
            await_tray(&lab, to, "perl");
        }
    }
    lab.sh("node1", "touch /srv/enough").ok();
    running.end().ok();
    check_log(&lab, &["one", "two", "home"]);
}

#[test]
fn a_restart_from_a_checkpoint_repeats_no_line() {
    require_trays!();
    let lab = lab_with_logger();
    let running = lab.start("node1", "cd /srv && mosrun -J one -A 1h -C /srv/c perl logger.pl one >>log");
    lab.await_job("node1", "one");
    lab.migrate("one", "node2");
    for _ in 0..2 {
        await_tray(&lab, "node2", "perl");
        lab.sh("node1", "mosctl checkpoint job:one").ok();
    }
    await_tray(&lab, "node2", "perl");
    lab.verb("kill", &["node2"]).ok();
    wait_for("the restart", || lab.sh("node1", "mosctl history").ok().contains("restarted").then_some(()));
    lab.sh("node1", "touch /srv/enough").ok();
    running.end().ok();
    check_log(&lab, &["one"]);
}

#[test]
fn a_reader_of_many_files_gets_each_byte_while_it_moves() {
    require_trays!();
    let lab = lab_with_logger();
    // Some files are too large for a tray, and all together are more than a host keeps.
    let make = "cd /srv && mkdir tree && for n in $(seq 400); do seq $((n * n % 13000)) >tree/$n; done && seq 5000000 | split -b 60k - tree/";
    let sum = "for n in 1 2 3 4; do echo tree/*; done | xargs cksum | cksum";
    let wanted = lab.sh("node1", &format!("{make} && {sum}")).ok();
    let running = lab.start(
        "node1",
        &format!("cd /srv && mosrun -J reader sh -c 'until [ -e enough ]; do {sum}; done' | uniq"),
    );
    lab.await_job("node1", "reader");
    for to in ["node2", "node3", "home", "node3", "node2"] {
        lab.migrate("reader", to);
        if to != "home" {
            await_tray(&lab, to, "cksum");
        }
    }
    lab.sh("node1", "touch /srv/enough").ok();
    assert_eq!(running.end().ok(), wanted);
}
