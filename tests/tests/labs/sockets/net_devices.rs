//! Tests jobs that ask about the network's devices: they get home's answers.

use crate::steps::{await_step, expect_at, go_on, move_at, pass_at, start, tour};
use systest::lab::{Lab, wait_until};
use systest::setting;
use systest::skip;

/// More addresses than one part of a list has room for.
fn crowded_lab() -> Lab {
    let lab = Lab::still(3, &[]);
    lab.sh(
        "node1",
        "for n in $(seq 90); do echo address add 192.0.2.$n/25 dev lo label lo:$n; done | ip -batch -",
    )
    .ok();
    lab
}

const REQUESTS: &str = include_str!("../../../programs/sockets/net_devices/requests.py");

#[test]
fn requests_that_only_read_are_answered_away() {
    require_labs!();
    let lab = crowded_lab();
    let running = start(&lab, REQUESTS);
    tour(&lab, &["node2"]);
    for (step, node) in [("1", "node2"), ("end", "node1")] {
        pass_at(&lab, step, node);
    }
    assert_eq!(running.end().ok(), format!("True {}\n{}\n", libc::EFAULT, libc::EPERM));
}

/// `devices()` is getifaddrs(3), and `like_go()` asks for the addresses alone.
const LISTS: &str = include_str!("../../../programs/sockets/net_devices/lists.py");

#[test]
fn the_lists_of_glibc_are_answered_away() {
    require_labs!();
    let lab = crowded_lab();
    let program =
        "\nfor step in '01': wait(step); print(devices() == wanted, devices() == wanted)\nwait('end')";
    let running = start(&lab, &format!("{LISTS}{program}"));
    tour(&lab, &["node2", "node3"]);
    pass_at(&lab, "end", "node3");
    assert_eq!(running.end().ok(), "True True\n".repeat(2));
}

#[test]
fn a_job_comes_home_only_for_its_first_list_of_another_kind() {
    require_labs!();
    let lab = crowded_lab();
    let program = r#"
addresses = like_go(); wait("0"); socket.getaddrinfo("localhost", 80, flags=socket.AI_ADDRCONFIG); wait("away")
print(like_go() == addresses); wait("home")
print(like_go() == addresses, devices() == wanted, devices() == wanted); wait("end")
"#;
    let running = start(&lab, &format!("{LISTS}{program}"));
    tour(&lab, &["node2"]);
    pass_at(&lab, "away", "node2");
    move_at(&lab, "home", "node1", "node3");
    pass_at(&lab, "end", "node3");
    assert_eq!(running.end().ok(), "True\nTrue True True\n");
}

/// glibc takes only answers to the port that its socket had at first.
#[test]
fn each_socket_keeps_a_port_of_its_own() {
    require_labs!();
    let lab = crowded_lab();
    let program = include_str!("../../../programs/sockets/net_devices/ports.py");
    let running = start(&lab, &format!("{LISTS}{program}"));
    let ways = [("node1", "node2"), ("node1", "node2"), ("node2", "node3"), ("node3", "home")];
    for (step, (at, to)) in ways.into_iter().enumerate() {
        move_at(&lab, &step.to_string(), at, to);
    }
    assert_eq!(running.end().ok(), format!("True\nTrue True\nTrue\n{}\nTrue True\n", libc::EADDRINUSE));
}

/// Prints each entry of getifaddrs(3).
const PRINTS_DEVICES: &str = r#"#include <ifaddrs.h>
#include <stdio.h>
int main(void) {
    struct ifaddrs *one;
    if (getifaddrs(&one)) return 1;
    for (; one; one = one->ifa_next) printf("%s %x\n", one->ifa_name, one->ifa_flags);
}"#;

#[test]
fn a_program_with_musl_lists_the_devices_of_home() {
    require_labs!();
    let lab = crowded_lab();
    lab.put("lists.c", PRINTS_DEVICES);
    if lab.sh("node1", "musl-gcc -static -o /srv/lists /srv/lists.c").status != 0 {
        return skip("needs musl-gcc");
    }
    let wanted = lab.sh("node1", "/srv/lists").ok();
    let running = start(&lab, "for step in '01': wait(step); os.system('/srv/lists')\nwait('end')");
    for step in ["0", "1"] {
        move_at(&lab, step, "node1", "node2");
    }
    pass_at(&lab, "end", "node2");
    assert_eq!(running.end().ok(), wanted.repeat(2));
}

/// `STORM_MOVES=N` makes N moves.
#[test]
fn no_move_spoils_a_list() {
    require_labs!();
    let lab = crowded_lab();
    let program = r#"
def asks(name):
    while not os.path.exists("end.on"):
        assert devices() == wanted and socket.getaddrinfo("localhost", 80, flags=socket.AI_ADDRCONFIG)
        with open(name, "a") as file: file.write(".")
        time.sleep(0.02)
threading.excepthook = lambda failed: (threading.__excepthook__(failed), os._exit(1))
wait("0"); like_go(); wait("client")
for name in "abc": threading.Thread(target=asks, args=[name]).start()
"#;
    let mut running = start(&lab, &format!("{LISTS}{program}"));
    tour(&lab, &["node2"]);
    await_step(&lab, "client");
    go_on(&lab, "client");
    let count = |name| lab.length(&format!("jobs/{name}"));
    let moves = setting("STORM_MOVES", 12);
    for node in ["node2", "node3", "node1"].into_iter().cycle().take(moves) {
        // An unread answer keeps a job where it is for a moment.
        lab.until("node1", &format!("migrate job:away {node}"));
        let before = ["a", "b", "c"].map(|name| (name, count(name)));
        wait_until("further lists", || {
            before.iter().all(|&(name, old)| count(name) > old) || !running.runs()
        });
        assert!(running.runs(), "{:?}", running.end());
        expect_at(&lab, "client", node);
    }
    go_on(&lab, "end");
    running.end().ok();
}
