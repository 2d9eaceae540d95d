//! Tests jobs whose processes talk to each other through Unix sockets with names.

use crate::steps::{move_at, pass_at, start, toured};

/// Makes sockets with every kind of name at each step, and checks all that it has after each move.
const NAMES: &str = include_str!("../../../programs/sockets/unix_sockets/names.py");

#[test]
fn sockets_with_names_are_made_and_go_along() {
    let lab = still_lab!(3);
    assert_eq!(toured(&lab, NAMES, &["node2", "node3", "node1", "node2", "node1", "node2"]), "48\n");
    assert_eq!(lab.sh("node1", "ls /tmp | grep -v inbox").stdout, "", "no hidden names are left");
}

/// Serves a client of its own and one at home under each name, and then calls a server at home.
const CALLED: &str = r#"
for step, name in enumerate(["door", "\0door"]):
    wait(f"leave{step}")
    listener = socket.socket(socket.AF_UNIX); listener.bind(name); listener.listen()
    own = socket.socket(socket.AF_UNIX); own.connect(name); end, _ = listener.accept(); own.send(b"own")
    wait(f"listens{step}")
    with listener.accept()[0] as other: other.send(other.recv(9).upper() + end.recv(9)); other.recv(1)
wait("leave2")
client = socket.socket(socket.AF_UNIX); client.connect("theirs"); print(client.recv(9)); wait("called")
"#;

#[test]
fn a_job_and_programs_at_home_call_each_other_while_it_is_away() {
    let lab = still_lab!(3);
    let running = start(&lab, CALLED);
    let python = |code: &str| {
        format!(
            "cd /srv/jobs; umask 0; python3 -c 'import socket; one = socket.socket(socket.AF_UNIX); {code}'"
        )
    };
    let server =
        lab.start("node1", &python(r#"one.bind("theirs"); one.listen(); one.accept()[0].send(b"hello")"#));
    let leave = |step: usize| match step {
        0 => move_at(&lab, "leave0", "node1", "node2"),
        _ => pass_at(&lab, &format!("leave{step}"), "node2"),
    };
    for (step, name) in ["door", "\\0door"].into_iter().enumerate() {
        leave(step);
        pass_at(&lab, &format!("listens{step}"), "node2");
        let call = format!(r#"one.connect("{name}"); one.send(b"other"); print(one.recv(20))"#);
        assert_eq!(lab.sh("node1", &python(&call)).ok(), "b'OTHERown'\n");
    }
    lab.until("node1", "ss -lx | grep -w theirs");
    leave(2);
    pass_at(&lab, "called", "node2");
    assert_eq!(running.end().ok(), "b'hello'\n");
    server.end().ok();
}
