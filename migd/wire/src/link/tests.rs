use super::*;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::mpsc as std_mpsc;
use std::time::Instant;

/// Collects numbers, and tells them when the link is lost.
struct Collector {
    numbers: Vec<u32>,
    lost: std_mpsc::Sender<Vec<u32>>,
}

impl LinkSink for Collector {
    fn frame(&mut self, channel: Channel, body: Vec<u8>) {
        if channel == Channel::Control {
            self.numbers.push(u32::from_le_bytes(body.try_into().expect("four bytes")));
        }
    }

    fn lost(&mut self, _: String) {
        // The test may have ended.
        let _ = self.lost.send(std::mem::take(&mut self.numbers));
    }
}

/// Two ends of a link, with these sinks.
fn pair(near: Box<dyn LinkSink>, far: Box<dyn LinkSink>) -> (Link, Link) {
    pair_on(connection(), near, far)
}

/// Both ends of a new connection.
pub fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
    let dialled = TcpStream::connect(listener.local_addr().expect("an address")).expect("connects");
    (dialled, listener.accept().expect("a connection").0)
}

/// The settings of TLS for both ends, with a new key.
pub fn configs() -> (Arc<rustls::ClientConfig>, Arc<rustls::ServerConfig>) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("key");
    cluster_key::create(&path).expect("a key");
    let key = cluster_key::ClusterKey::load(&path).expect("a key");
    (key.client_config().expect("a configuration"), key.server_config().expect("a configuration"))
}

fn pair_on(
    (dialled, accepted): (TcpStream, TcpStream),
    near: Box<dyn LinkSink>,
    far: Box<dyn LinkSink>,
) -> (Link, Link) {
    let (client, server) = configs();
    let limit = Duration::from_secs(10);
    let accepting = std::thread::spawn(move || Link::accept(accepted, server, limit, far).expect("a link"));
    let name = cluster_key::server_name();
    let near = Link::connect(dialled, client, name, limit, near).expect("a link");
    (near, accepting.join().expect("a link"))
}

/// A sink that collects numbers, and the channel on which it tells them when the link is lost.
fn collector() -> (Box<Collector>, std_mpsc::Receiver<Vec<u32>>) {
    let (lost, is_lost) = std_mpsc::channel();
    (Box::new(Collector { numbers: Vec::new(), lost }), is_lost)
}

#[test]
fn last_words_arrive_although_the_other_is_still_speaking() {
    for _ in 0..20 {
        let (collects, heard) = collector();
        let (home, host) = pair(collects, collector().0);
        let speaker =
            std::thread::spawn(move || while home.send(Channel::Home, vec![7; 64 << 10]).is_ok() {});
        for number in 0..500u32 {
            host.send(Channel::Control, number.to_le_bytes().to_vec()).expect("is sent");
        }
        host.close();
        assert!(host.await_end(Duration::from_secs(30)), "the other end has not closed");
        assert_eq!(heard.recv().expect("is told"), (0..500).collect::<Vec<u32>>());
        speaker.join().expect("ends when the link does");
    }
}

/// Puts image frames that arrive into a queue.
struct Frames(Arc<ImageQueue>);

impl LinkSink for Frames {
    fn frame(&mut self, channel: Channel, body: Vec<u8>) {
        if channel == Channel::Image {
            self.0.push(body);
        }
    }

    fn lost(&mut self, why: String) {
        self.0.end(&why);
    }
}

#[test]
fn a_stream_that_says_nothing_for_long_goes_on_as_long_as_its_pulse() {
    let queue = Arc::<ImageQueue>::default();
    let (source, target) = pair(collector().0, Box::new(Frames(Arc::clone(&queue))));
    let limit = Duration::from_millis(1500);
    let mut reader = ImageReader::new(target.clone(), Arc::clone(&queue), 7, limit);
    let mut stale = ImageReader::new(target, Arc::clone(&queue), 6, Duration::from_mins(1));
    let reading = std::thread::spawn(move || {
        let mut got = [0; 2];
        let read = reader.read_exact(&mut got);
        // Nothing is sent any more, and there is no pulse.
        (read.map(|()| got), reader.read(&mut [0]).map_err(|error| error.kind()))
    });
    let mut writer = ImageWriter::new(source, Arc::default(), 7, limit);
    writer.write_all(b"a").and_then(|()| writer.flush()).expect("is sent");
    let (pulse, begun) = (writer.pulse(), Instant::now());
    while begun.elapsed() < 2 * limit {
        pulse.beat().expect("is sent");
        std::thread::sleep(Duration::from_millis(50));
    }
    writer.write_all(b"b").and_then(|()| writer.flush()).expect("is sent");
    let (got, after) = reading.join().expect("reads");
    assert_eq!((&got.expect("both"), after), (b"ab", Err(io::ErrorKind::TimedOut)));
    // A reader of a transfer that was given up takes nothing of the next one.
    let reading = std::thread::spawn(move || stale.read(&mut [0]).map_err(|error| error.kind()));
    std::thread::sleep(Duration::from_millis(50));
    queue.reset();
    assert_eq!(reading.join().expect("ends"), Err(io::ErrorKind::ConnectionAborted));
}

#[test]
fn the_late_failure_of_a_move_leaves_the_next_one_alone() {
    let (queue, credits) = (Arc::<ImageQueue>::default(), Arc::<Credits>::default());
    let (source, target) = pair(collector().0, Box::new(Frames(Arc::clone(&queue))));
    let mut reader = ImageReader::new(target, Arc::clone(&queue), 7, Duration::ZERO);
    let writer = ImageWriter::new(source, Arc::clone(&credits), 7, Duration::ZERO);
    for (epoch, kind) in [(6, io::ErrorKind::TimedOut), (7, io::ErrorKind::ConnectionAborted)] {
        queue.give_up(epoch, "failed");
        credits.give_up(epoch);
        assert_eq!(reader.read(&mut [0]).map_err(|error| error.kind()), Err(kind));
        assert_eq!(writer.works().is_ok(), epoch < 7);
    }
}

#[test]
fn who_was_shut_out_is_not_heard() {
    let (collects, heard) = collector();
    let (home, host) = pair(collects, collector().0);
    home.close();
    // The frame may be sent, or not any more.
    let _ = host.send(Channel::Control, 1u32.to_le_bytes().to_vec());
    assert!(heard.recv().expect("is told").is_empty());
}

/// Sends back whatever comes, as often as its first byte says. Endless echoes could keep a sender from its turn.
struct Echo(Arc<std::sync::OnceLock<Link>>);

impl LinkSink for Echo {
    fn frame(&mut self, channel: Channel, mut body: Vec<u8>) {
        let Some(left) = body[0].checked_sub(1) else { return };
        body[0] = left;
        let link = self.0.get().expect("the first frame comes when the link is there");
        // The other end may have closed.
        let _ = link.send(channel, body);
    }

    fn lost(&mut self, _: String) {}
}

#[test]
fn two_ends_that_answer_while_both_send_do_not_wait_for_each_other() {
    let ends = [Arc::default(), Arc::default()];
    let [near, far] = ends.each_ref().map(|end| Box::new(Echo(Arc::clone(end))));
    let (home, host) = pair(near, far);
    assert!(ends[0].set(home.clone()).is_ok() && ends[1].set(host.clone()).is_ok());
    // Each frame goes to and fro: more than both sockets hold is under way.
    let sends =
        |link: Link| move || (0..48).for_each(|_| link.send(Channel::Home, vec![7; 1 << 20]).expect("sent"));
    let (one, other) = (std::thread::spawn(sends(home.clone())), std::thread::spawn(sends(host)));
    one.join().expect("ends");
    other.join().expect("ends");
    home.close();
    assert!(home.await_end(Duration::from_secs(30)), "the other end has not closed");
}

/// Gives the reading thread work for an even number, which ends only when the next number has been read.
struct InlineWorker {
    next: Option<std_mpsc::Sender<()>>,
    /// Numbers as they are read, each with whether it became such work.
    read: std_mpsc::Sender<(u32, bool)>,
}

impl LinkSink for InlineWorker {
    fn frame(&mut self, _: Channel, _: Vec<u8>) {}

    fn frame_or_work(
        &mut self,
        _: Channel,
        body: Vec<u8>,
        may_leave: &dyn Fn() -> bool,
    ) -> Option<InlineWork> {
        let number = u32::from_le_bytes(body.try_into().expect("four bytes"));
        let (next, has_come) = std_mpsc::channel();
        let leaves = number % 2 == 0 && may_leave();
        self.next = Some(next);
        let _ = self.read.send((number, leaves));
        leaves.then(|| Box::new(move || _ = has_come.recv()) as InlineWork)
    }

    fn lost(&mut self, _: String) {}
}

#[test]
fn frames_are_read_in_their_order_while_an_errand_waits_for_them() {
    let (read, heard) = std_mpsc::channel();
    let (_home, host) = pair(Box::new(InlineWorker { next: None, read }), collector().0);
    let send = |number: u32| host.send(Channel::Control, number.to_le_bytes().to_vec()).expect("is sent");
    let mut inline_work = 0;
    // Single frames, and bursts that are read together.
    for (first, count) in (0..400).map(|at| (at, 1)).chain((0..200).map(|at| (400 + at * 7, 7))) {
        (first..first + count).for_each(send);
        for number in first..first + count {
            let (got, left) = heard.recv_timeout(Duration::from_secs(30)).expect("is read");
            assert_eq!(got, number);
            inline_work += u32::from(left);
        }
    }
    assert!(inline_work > 0);
    host.close();
    assert!(heard.recv().is_err(), "the sink ends with the link");
}

#[test]
fn frames_that_are_held_back_keep_their_place_and_go_by_themselves() {
    let (read, heard) = std_mpsc::channel();
    let (_home, host) = pair(Box::new(InlineWorker { next: None, read }), collector().0);
    let body = |number: u32| (number * 2 + 1).to_le_bytes().to_vec();
    let expect = |number: u32| assert_eq!(heard.recv().expect("is read").0, number * 2 + 1);
    for number in 0..5000 {
        match number % 1500 {
            0..5 => host.send(Channel::Control, body(number)).expect("is sent"),
            _ => host.send_soon(Channel::Control, body(number)).expect("is sent"),
        }
    }
    (0..5000).for_each(expect);
    host.send_soon(Channel::Control, body(5000)).expect("is sent");
    host.close();
    expect(5000);
}

/// A connection that carries so many bytes each way, and swallows the rest silently.
fn failing_connection(bytes: u64) -> (TcpStream, TcpStream) {
    let ((dialled, near), (far, accepted)) = (connection(), connection());
    let copies = [(near.try_clone().expect("a copy"), far.try_clone().expect("a copy")), (far, near)];
    for (mut from, mut to) in copies {
        std::thread::spawn(move || {
            let _ = io::copy(&mut (&from).take(bytes), &mut to);
            let _ = io::copy(&mut from, &mut io::sink());
        });
    }
    (dialled, accepted)
}

/// Passes on the first word of each frame.
struct Firsts(std_mpsc::Sender<u32>);

impl LinkSink for Firsts {
    fn frame(&mut self, _: Channel, body: Vec<u8>) {
        let _ = self.0.send(u32::from_le_bytes(*body.first_chunk().expect("a number")));
    }

    fn lost(&mut self, _: String) {}
}

#[test]
fn no_frame_is_lost_or_comes_twice_when_connections_fall_silent() {
    const FRAMES: u32 = 600;
    let ((at_home, home_hears), (at_host, host_hears)) = (std_mpsc::channel(), std_mpsc::channel());
    let (home, host) =
        pair_on(failing_connection(1_000_003), Box::new(Firsts(at_home)), Box::new(Firsts(at_host)));
    let (resumed, dials) = (host.clone(), std::sync::atomic::AtomicU64::new(0));
    home.redial_by(Box::new(move || {
        // Some connections fail within the greetings that resume the link.
        let carries = [30, 1_500_007, 61, u64::MAX];
        let dial = dials.fetch_add(1, std::sync::atomic::Ordering::SeqCst) as usize;
        let ((dialled, accepted), host) = (failing_connection(carries[dial.min(3)]), resumed.clone());
        std::thread::spawn(move || host.resume(accepted));
        Ok(dialled)
    }));
    for link in [home.clone(), host] {
        link.set_patience(Duration::from_mins(2));
        let frame = |number: u32| number.to_le_bytes().repeat(1 + number as usize * 7);
        std::thread::spawn(move || {
            (0..FRAMES).try_for_each(|number| link.send(Channel::Home, frame(number)))
        });
    }
    for hears in [home_hears, host_hears] {
        assert!(hears.iter().take(FRAMES as usize).eq(0..FRAMES));
    }
    home.close();
}

#[test]
fn only_the_peer_mends_a_link_and_each_of_its_words_counts_once() {
    let (home, host) = pair_on(failing_connection(20_000), collector().0, collector().0);
    let (overheard, greetings) = std_mpsc::channel();
    home.redial_by(Box::new(move || {
        let (dialled, accepted) = connection();
        overheard.send(accepted).map_err(io::Error::other).map(|()| dialled)
    }));
    host.send(Channel::Home, vec![0; 30_000]).expect("is sent");
    let mut greeting = [0; 60];
    greetings.recv().expect("home dials").read_exact(&mut greeting).expect("home speaks");
    let says = |greeting: &[u8]| {
        let (mut dialled, accepted) = connection();
        dialled.write_all(greeting).expect("is written");
        host.resume(accepted).map_err(|error| error.kind())
    };
    for at in [4, 20, 59] {
        let mut changed = greeting;
        changed[at] ^= 1;
        assert_eq!(says(&changed), Err(io::ErrorKind::PermissionDenied));
    }
    assert_eq!((says(&greeting), says(&greeting)), (Ok(()), Err(io::ErrorKind::InvalidData)));
}
