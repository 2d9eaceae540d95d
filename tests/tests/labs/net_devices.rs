//! Tests jobs that ask about the network's devices: they get home's answers.

use crate::steps::{await_step, expect_at, go_on, start, tour};
use std::fs;
use systest::lab::{Lab, wait_for};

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

const REQUESTS: &str = r#"
import ctypes, fcntl, struct
def ask(family, request, argument):
    with socket.socket(family, socket.SOCK_DGRAM) as one:
        try: return fcntl.ioctl(one, request, argument)
        except OSError as error: return error.errno
def addresses(room, has_buffer=True):
    buffer = ctypes.create_string_buffer(b"-" * 5000)
    return ask(socket.AF_INET, 0x8912, struct.pack("iP", room, has_buffer * ctypes.addressof(buffer)))[:4], buffer.raw
def everything():
    reads = 0x8913, 0x8915, 0x8917, 0x8919, 0x891b, 0x891d, 0x8921, 0x8927, 0x8933, 0x8942
    names = b"lo", b"lo:7", b"eth0", b"none"
    told = [ask(family, request, struct.pack("40s", name)) for family in (1, 2) for request in reads for name in names]
    return told, socket.if_indextoname(socket.if_nametoindex("eth0")), addresses(0, False), [addresses(room) for room in (-1, 0, 99, 5000)]
wanted = everything(); wait("0")
print(everything() == wanted, ask(socket.AF_INET, 0x8912, struct.pack("iP", 40, 8))); wait("1")
print(ask(socket.AF_INET, 0x8922, struct.pack("16si20x", b"lo", 1500))); wait("end")
"#;

#[test]
fn requests_that_only_read_are_answered_away() {
    require_labs!();
    let lab = crowded_lab();
    let running = start(&lab, REQUESTS);
    tour(&lab, &["node2"]);
    for (step, node) in [("1", "node2"), ("end", "node1")] {
        expect_at(&lab, step, node);
        go_on(&lab, step);
    }
    assert_eq!(running.end().ok(), format!("True {}\n{}\n", libc::EFAULT, libc::EPERM));
}

/// `devices()` is getifaddrs(3), and `like_go()` asks for the addresses alone.
const LISTS: &str = r#"
import ctypes, struct, threading
libc = ctypes.CDLL(None)
def devices():
    first, found = ctypes.c_void_p(), []
    assert libc.getifaddrs(ctypes.byref(first)) == 0
    entry = first.value
    while entry:
        entry, name, flags, *addresses = struct.unpack("PPIPP", ctypes.string_at(entry, 40))
        found.append((ctypes.string_at(name), flags, [at and ctypes.string_at(at, 16) for at in addresses]))
    libc.freeifaddrs(first)
    return found
def like_go():
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as one:
        one.bind((0, 0)); one.sendto(struct.pack("IHHIIB", 17, 22, 0x301, 1, 0, 0), (0, 0))
        part, sender = one.recvfrom(4096)
        return part[:999], sender, one.getsockname()
wanted = devices(); assert len(wanted) > 90
"#;

#[test]
fn a_job_comes_home_only_for_its_first_list() {
    require_labs!();
    let lab = crowded_lab();
    let program = r#"
addresses = like_go(); wait("0"); socket.getaddrinfo("localhost", 80, flags=socket.AI_ADDRCONFIG); wait("away")
print(like_go() == addresses); wait("home")
print(like_go() == addresses, devices() == wanted, devices() == wanted); wait("end")
"#;
    let running = start(&lab, &format!("{LISTS}{program}"));
    tour(&lab, &["node2"]);
    expect_at(&lab, "away", "node2");
    go_on(&lab, "away");
    expect_at(&lab, "home", "node1");
    lab.migrate("away", "node3");
    go_on(&lab, "home");
    expect_at(&lab, "end", "node3");
    go_on(&lab, "end");
    assert_eq!(running.end().ok(), "True\nTrue True True\n");
}

/// glibc takes only answers to the port that its socket had at first.
#[test]
fn each_socket_keeps_a_port_of_its_own() {
    require_labs!();
    let lab = crowded_lab();
    let program = r#"
def bound(port=0):
    one = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW); one.bind((port, 0))
    return one, one.getsockname()[0]
def answers(one, port):
    one.sendto(struct.pack("IHHIIB", 17, 18, 0x301, 1, 0, 0), (0, 0))
    while (part := one.recv(65536))[4] != 3: pass
    return struct.unpack_from("I", part, 12)[0] == port
wait("0"); devices(); wait("1")
closed = bound(); print(answers(*closed)); closed[0].close()
first = bound(); print(first[1] == os.getpid(), answers(*first)); wait("2")
second = bound(); print(second[1] != first[1])
try: bound(first[1])
except OSError as error: print(error.errno)
wait("3"); print(answers(*first), answers(*second))
"#;
    let running = start(&lab, &format!("{LISTS}{program}"));
    let ways = [("node1", "node2"), ("node1", "node2"), ("node2", "node3"), ("node3", "home")];
    for (step, (at, to)) in ways.into_iter().enumerate() {
        expect_at(&lab, &step.to_string(), at);
        lab.migrate("away", to);
        go_on(&lab, &step.to_string());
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
        return skips::skip_this("needs musl-gcc");
    }
    let wanted = lab.sh("node1", "/srv/lists").ok();
    let running = start(&lab, "for step in '01': wait(step); os.system('/srv/lists')\nwait('end')");
    for step in ["0", "1"] {
        expect_at(&lab, step, "node1");
        lab.migrate("away", "node2");
        go_on(&lab, step);
    }
    expect_at(&lab, "end", "node2");
    go_on(&lab, "end");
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
wait("0"); devices(); wait("client")
for name in "abc": threading.Thread(target=asks, args=[name]).start()
"#;
    let mut running = start(&lab, &format!("{LISTS}{program}"));
    tour(&lab, &["node2"]);
    await_step(&lab, "client");
    go_on(&lab, "client");
    let count = |name| fs::metadata(lab.srv("node1", &format!("jobs/{name}"))).map_or(0, |file| file.len());
    let moves = std::env::var("STORM_MOVES").ok().and_then(|it| it.parse().ok()).unwrap_or(12);
    for node in ["node2", "node3", "node1"].into_iter().cycle().take(moves) {
        // An unread answer keeps a job where it is for a moment.
        wait_for("a move", || {
            (lab.sh("node1", &format!("migrate job:away {node}")).status == 0).then_some(())
        });
        let before = ["a", "b", "c"].map(|name| (name, count(name)));
        wait_for("further lists", || {
            (before.iter().all(|&(name, old)| count(name) > old) || !running.runs()).then_some(())
        });
        assert!(running.runs(), "{:?}", running.end());
        expect_at(&lab, "client", node);
    }
    go_on(&lab, "end");
    running.end().ok();
}
