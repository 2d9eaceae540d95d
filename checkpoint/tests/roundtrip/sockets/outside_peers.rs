//! Sockets whose other end is not in the image. A client connects again to a server by the server's name; connections
//! of TCP end, or are kept.

use super::SOCKETS;
use crate::common::wait::{LIMIT, exists, until};
use crate::files::open_files::prepared;
use crate::harness::{Case, Running, can_run, installed};
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};

/// Starts a Python program, and waits until it has reached `pause`. `None`: the test cannot run here.
fn started(case: &Case, program: &str) -> Option<Running> {
    (can_run() && installed("python3")).then(|| prepared(case, &format!("{SOCKETS}{program}")))
}

/// Saves a program, which ends it. Gives the messages of the dump.
#[track_caller]
fn dump(case: &Case, running: &mut Running, more: &[&str]) -> String {
    let (code, said) = case.try_save(running.pid(), more);
    assert_eq!(code, Some(0), "{said}");
    running.end();
    said
}

/// Connects to the port that the program names in its file `port`.
fn dial(case: &Case) -> TcpStream {
    case.await_file("port");
    // The file is written in one piece, but not at once.
    let read = || fs::read_to_string(case.path("port")).ok()?.parse::<u16>().ok();
    let port = std::iter::repeat_with(read).flatten().next().expect("a port");
    TcpStream::connect(("127.0.0.1", port)).expect("connects")
}

/// Restores the program, lets it check itself, and expects that all is as it was.
#[track_caller]
fn goes_on(case: &Case) {
    assert_eq!(case.finish(case.restore()), "as it was\n");
}

fn server(case: &Case) -> [UnixDatagram; 2] {
    let name = format!("migckpt-{}", case.dir.path().display());
    let hidden = SocketAddr::from_abstract_name(name).expect("a name");
    let both = [UnixDatagram::bind(case.path("log")), UnixDatagram::bind_addr(&hidden)];
    both.map(|server| {
        let server = server.expect("binds");
        server.set_read_timeout(Some(LIMIT)).expect("set");
        server
    })
}

#[track_caller]
fn hears(server: &UnixDatagram, wanted: &[u8]) {
    let mut text = [0; 99];
    let got = server.recv(&mut text).expect("a message");
    assert_eq!(&text[..got], wanted);
}

/// A client that is connected as the C library is to the system's log.
const CLIENT: &str = "here = os.getcwd()
log, hidden = socket.socket(AF_UNIX, SOCK_DGRAM), socket.socket(AF_UNIX, SOCK_DGRAM)
log.connect(here + '/log'); hidden.connect('\\0migckpt-' + here)
names = log.getpeername(), hidden.getpeername()
log.send(b'begun'); hidden.send(b'begun too')
pause()
";

#[test]
fn a_client_of_a_server_with_a_name() {
    let case = Case::new();
    let [log, hidden] = server(&case);
    let program = "check('names', (log.getpeername(), hidden.getpeername()), names)
check('sent', (put(log, b'done'), put(hidden, b'done too')), (4, 8))";
    let Some(mut running) = started(&case, &format!("{CLIENT}{program}")) else { return };
    assert_eq!(dump(&case, &mut running, &[]), "");
    goes_on(&case);
    for (server, texts) in [(&log, [&b"begun"[..], b"done"]), (&hidden, [b"begun too", b"done too"])] {
        texts.into_iter().for_each(|text| hears(server, text));
    }
}

#[test]
fn a_server_that_is_gone_when_its_client_comes_back() {
    let case = Case::new();
    let servers = server(&case);
    let program = "check('sent', (put(log, b'x'), put(hidden, b'x')), ('ECONNREFUSED', 'ECONNREFUSED'))
again = socket.socket(AF_UNIX, SOCK_DGRAM); again.bind(here + '/log')
log.connect(here + '/log'); log.send(b'anew'); check('anew', again.recv(9), b'anew')";
    let Some(mut running) = started(&case, &format!("{CLIENT}{program}")) else { return };
    dump(&case, &mut running, &[]);
    drop(servers);
    fs::remove_file(case.path("log")).expect("removes its name");
    goes_on(&case);
}

/// A client of a server whose name leads nowhere: the restored client could not find the server again.
#[test]
fn a_client_of_a_server_that_nobody_finds() {
    let case = Case::new();
    let _servers = server(&case);
    let Some(running) = started(&case, CLIENT) else { return };
    fs::remove_file(case.path("log")).expect("removes its name");
    case.refuses(running.pid(), &[], "connected to process");
    case.finish(running);
}

#[test]
fn a_client_of_udp() {
    let case = Case::new();
    let server = UdpSocket::bind("127.0.0.1:0").expect("binds");
    server.set_read_timeout(Some(LIMIT)).expect("set");
    let at = server.local_addr().expect("bound").port();
    let program = format!(
        "u = socket.socket(type=SOCK_DGRAM); u.connect(('127.0.0.1', {at})); name = u.getsockname(); u.send(b'begun')
pause()
check('names', (u.getsockname(), u.getpeername()), (name, ('127.0.0.1', {at})))
u.send(b'done'); u.settimeout(20); check('the answer', u.recv(9), b'heard')"
    );
    let Some(mut running) = started(&case, &program) else { return };
    let mut text = [0; 9];
    let (_, first) = server.recv_from(&mut text).expect("a message");
    dump(&case, &mut running, &[]);
    let answers = std::thread::spawn(move || {
        let (got, from) = server.recv_from(&mut text).expect("a message");
        server.send_to(b"heard", from).expect("sends");
        (text[..got].to_vec(), from)
    });
    goes_on(&case);
    assert_eq!(answers.join().expect("hears"), (b"done".to_vec(), first));
}

/// A program that has read a part of what was sent. It must learn that the rest was lost, and not that this was all.
const CONNECTED: &str = "
c = socket.create_connection(('127.0.0.1', PORT)); c.send(b'hello'); check('at first', c.recv(5), b'first')
l = socket.socket(); l.bind(('127.0.0.1', 0)); l.listen(); open('port', 'w').write(str(l.getsockname()[1]))
s, _ = l.accept(); check('a client', s.recv(5), b'hello'); name = c.getsockname()
while not events(s)[0] & 1: time.sleep(0.01)
pause()
check('what was not read', (c.recv(99), got(c), got(c), put(c, b'x')), (b' second', 'ECONNRESET', b'', 'EPIPE'))
check('its own address', c.getsockname()[0], name[0])
check('half closed by the client', (got(s), got(s), put(s, b'x')), (b'last', b'', 'EPIPE'))
c = socket.create_connection(('127.0.0.1', PORT)); check('anew', c.recv(5), b'first')
k = socket.create_connection(l.getsockname()); s, _ = l.accept(); k.send(b'x'); check('it listens', s.recv(9), b'x')";

#[test]
fn connections_of_tcp_end() {
    let Some(case) = Case::begin() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
    let port = listener.local_addr().expect("bound").port().to_string();
    let image = case.path("img");
    let met = std::thread::scope(|scope| {
        let serving = scope.spawn(|| {
            let (mut server, _) = listener.accept().expect("a client");
            server.write_all(b"first second").expect("writes");
            let mut client = dial(&case);
            client.write_all(b"hello").and_then(|()| client.write_all(b"last")).expect("writes");
            client.shutdown(std::net::Shutdown::Write).expect("shuts");
            (server, client)
        });
        let running = started(&case, &CONNECTED.replace("PORT", &port));
        running.map(|running| (running, serving.join().expect("serves")))
    });
    let Some((mut running, (mut server, mut client))) = met else { return };
    case.refuses(running.pid(), &[], "--tcp-close");
    assert!(!image.exists(), "an image was left");
    dump(&case, &mut running, &["--tcp-close"]);
    // The peers are told at once, as by the end of any process.
    for end in [&mut server, &mut client] {
        end.set_read_timeout(Some(LIMIT)).expect("set");
        let mut text = Vec::new();
        let ended = end.read_to_end(&mut text);
        let is_end = ended.as_ref().map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |_| true);
        assert!(is_end, "{ended:?}");
    }
    let again = std::thread::spawn(move || listener.accept().expect("a client").0.write_all(b"first"));
    goes_on(&case);
    again.join().expect("serves").expect("writes");
}

/// A program that is connected with others in both directions, and within itself. Data that arrives while the program
/// is only an image must be there when it goes on.
const KEPT: &str = "
c = socket.create_connection(('127.0.0.1', PORT)); check('at first', c.recv(5), b'first')
l = socket.socket(); l.bind(('127.0.0.1', 0)); l.listen(); open('port', 'w').write(str(l.getsockname()[1]))
s, _ = l.accept(); a = socket.create_connection(l.getsockname()); b, _ = l.accept(); a.send(b'within')
names = [(x.getsockname(), x.getpeername()) for x in (c, s, a, b)]
pause()
def whole(x, n):
    x.settimeout(20); data = b''
    while len(data) < n and (more := x.recv(n - len(data))): data += more
    return data
check('names', [(x.getsockname(), x.getpeername()) for x in (c, s, a, b)], names)
check('from the server', whole(c, 14), b' second third.')
check('from the client', whole(s, 12), b'hello, hello')
check('within', whole(b, 6), b'within')
k, _ = l.accept(); check('who has come meanwhile', whole(k, 4), b'late')
for x in (c, s, k): x.sendall(b'heard'); x.close()";

/// Starts a program that is connected as [`KEPT`] says. Gives it with the other ends of the two connections.
fn connected(case: &Case, program: &str) -> Option<(Running, TcpStream, TcpStream)> {
    if !can_run() || !installed("python3") {
        return None;
    }
    let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
    let port = listener.local_addr().expect("bound").port().to_string();
    std::thread::scope(|scope| {
        let serving = scope.spawn(|| {
            let (mut server, _) = listener.accept().expect("a client");
            server.write_all(b"first").expect("writes");
            (server, dial(case))
        });
        let running = started(case, &program.replace("PORT", &port))?;
        let (server, client) = serving.join().expect("serves");
        Some((running, server, client))
    })
}

/// PID of the process that keeps the connections, as the dump names it.
fn holder(said: &str) -> i32 {
    let number = said.split("by process ").nth(1).and_then(|rest| rest.split(' ').next());
    number.and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("no holder: {said}"))
}

/// Waits until a process that has kept connections is gone.
fn await_end(holder: i32) {
    until("the end of the holder", || !exists(holder));
}

#[test]
fn connections_of_tcp_are_kept() {
    let case = Case::new();
    let Some((mut running, mut server, mut client)) = connected(&case, KEPT) else { return };
    server.write_all(b" second").and_then(|()| client.write_all(b"hello,")).expect("writes");
    let said = dump(&case, &mut running, &["--tcp-keep"]);
    server.write_all(b" third.").and_then(|()| client.write_all(b" hello")).expect("writes");
    let mut late = dial(&case);
    late.write_all(b"late").expect("writes");
    // A restore that is a dry run takes nothing away.
    case.restore_ends_with(0, &["--dry-run"]);
    goes_on(&case);
    for end in [&mut server, &mut client, &mut late] {
        end.set_read_timeout(Some(LIMIT)).expect("set");
        let mut text = Vec::new();
        end.read_to_end(&mut text).expect("an orderly end");
        assert_eq!(text, b"heard");
    }
    await_end(holder(&said));
}

#[test]
fn connections_whose_holder_is_gone() {
    let case = Case::new();
    let program = KEPT.split("def whole").next().expect("its beginning").to_string()
        + "check('what had come', got(c), b' second'); check('and then', got(c), 'ECONNRESET')
check('the client', got(s), 'ECONNRESET'); check('within', b.recv(9), b'within')";
    let Some((mut running, mut server, _client)) = connected(&case, &program) else { return };
    server.write_all(b" second").expect("writes");
    let said = dump(&case, &mut running, &["--tcp-keep"]);
    let holder = holder(&said);
    linux::wait::kill(holder, libc::SIGTERM).expect("is there");
    let mut text = Vec::new();
    // The peer is told at once.
    let _ = server.read_to_end(&mut text);
    // The addresses are free when all of the holder is gone.
    await_end(holder);
    let output = case.finish(case.restore());
    assert!(
        output.starts_with("as it was\n") && output.contains("the process that kept them is gone"),
        "{output}"
    );
}

/// A socket in the place of a standard stream, as a service has it for its messages to the system's journal.
#[test]
fn a_socket_as_a_standard_stream() {
    let case = Case::new();
    let journal = UnixListener::bind(case.path("journal")).expect("binds");
    let program = "c = socket.socket(AF_UNIX); c.connect('journal'); os.dup2(c.fileno(), 2); c.close()
os.write(2, b'begun'); pause(); os.write(2, b'done')";
    let Some(mut running) = started(&case, program) else { return };
    let (mut stream, mut text) = (journal.accept().expect("a client").0, [0; 5]);
    stream.read_exact(&mut text).expect("a message");
    assert_eq!(&text, b"begun");
    dump(&case, &mut running, &[]);
    assert_eq!(case.finish(case.restore()), "as it was\ndone");
}
