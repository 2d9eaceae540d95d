use super::*;
use proptest::prelude::*;

fn address(number: usize) -> SocketAddr {
    SocketAddr::from(([10, (number >> 16) as u8, (number >> 8) as u8, number as u8], 4660))
}

fn number(address: SocketAddr) -> usize {
    let std::net::IpAddr::V4(ip) = address.ip() else { panic!("not ours") };
    (u32::from(ip) & 0xff_ffff) as usize
}

fn node(runnable: f64) -> Node {
    Node {
        cpus: 4.0,
        runnable,
        mem_total_bytes: 8 << 30,
        mem_available_bytes: 3 << 30,
        classes: vec!["gpu".into(), "big".into()],
        psi_memory_pct: Some(3.0),
        ..Node::default()
    }
}

/// A cluster that loses every tenth datagram.
struct Net {
    nodes: Vec<(Gossip, Node)>,
    addresses: Vec<SocketAddr>,
    now_ms: u64,
    dice: Dice,
    sent: u64,
    largest: u64,
}

impl Net {
    fn new(count: usize) -> Net {
        let addresses: Vec<SocketAddr> = (0..count).map(address).collect();
        let nodes = addresses.iter().map(|own| (Gossip::new(*own, 1000), node(1.0))).collect();
        Net { nodes, addresses, now_ms: 5000, dice: Dice(7), sent: 0, largest: 0 }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now_ms += 1000;
            (0..self.nodes.len()).for_each(|index| self.tick(index));
        }
    }

    fn tick(&mut self, index: usize) {
        let random = self.dice.below(usize::MAX) as u64;
        let (gossip, node) = &mut self.nodes[index];
        let datagrams = gossip.tick(self.now_ms, node, &self.addresses, random);
        let bytes: u64 = datagrams.iter().map(|datagram| (datagram.bytes.len() + OVERHEAD) as u64).sum();
        self.sent += bytes;
        self.largest = self.largest.max(bytes);
        for datagram in datagrams {
            let to = number(datagram.to);
            if self.dice.below(10) > 0 {
                self.nodes[to].0.receive(self.now_ms, &datagram.bytes).expect("our own format");
            }
        }
    }
}

#[test]
fn a_small_cluster_knows_all_about_itself() {
    let mut net = Net::new(8);
    net.run(20);
    for (gossip, _) in &net.nodes {
        assert_eq!(gossip.iter(net.now_ms, u64::MAX).count(), 7);
        for (_, report, age_ms) in gossip.iter(net.now_ms, u64::MAX) {
            assert!(age_ms <= 2000, "{age_ms}");
            let seen = report.node("x", age_ms);
            assert_eq!((seen.runnable, seen.cpus, seen.psi_memory_pct), (1.0, 4.0, Some(3.0)));
            assert_eq!(seen.classes, ["gpu", "big"]);
        }
    }
}

#[test]
fn traffic_and_freshness_of_a_large_cluster() {
    let mut net = Net::new(1500);
    let seconds = 15;
    net.run(seconds);
    let each = net.sent / seconds / net.nodes.len() as u64;
    assert!(each <= 2000 && net.largest <= SAVED_BYTES, "{each} bytes a second, {} at once", net.largest);
    for (gossip, _) in &net.nodes {
        let fresh = gossip.iter(net.now_ms, u64::MAX).filter(|(_, _, age_ms)| *age_ms <= 5000).count();
        assert!(fresh >= 40, "{fresh} fresh entries are enough to find an idle node");
        assert!(gossip.known.len() <= MAX_KNOWN);
    }
    const { assert!(STATE_BYTES <= 1024) };
}

#[test]
fn urgent_news_are_everywhere_within_seconds() {
    let mut net = Net::new(300);
    net.run(40);
    net.nodes[17].1.draining = true;
    net.run(6);
    let told = net.nodes.iter().filter_map(|(gossip, _)| gossip.get(net.now_ms, address(17)));
    let (knowing, all) = told.fold((0, 0), |(knowing, all), (report, age_ms)| {
        (knowing + usize::from(report.node("", age_ms).draining), all + 1)
    });
    assert!(knowing * 100 >= all * 97, "{knowing} of {all}");
}

#[test]
fn who_is_taken_for_gone_comes_back_and_who_is_gone_stays_gone() {
    let mut net = Net::new(5);
    net.run(5);
    net.nodes[0].0.lost(address(3));
    assert!(!net.nodes[0].0.get(net.now_ms, address(3)).expect("known").0.node("", 0).up);
    net.run(5);
    for index in [0, 1, 2, 4] {
        assert!(net.nodes[index].0.get(net.now_ms, address(3)).expect("known").0.node("", 0).up);
    }
}

#[test]
fn versions_ages_and_lies() {
    let mut listener = Gossip::new(address(0), 5);
    let tell = |listener: &mut Gossip, now_ms, version, age_ms, node: &Node| {
        let head = Head { node: address(1), version, age_ms, length: 0 };
        let mut bytes = vec![FORMAT];
        append(&mut bytes, &head, &Report::of(node).pack().expect("short"), MAX_DATAGRAM);
        listener.receive(now_ms, &bytes).expect("well-formed")
    };
    assert_eq!(tell(&mut listener, 100_000, 10, 0, &node(1.0)).news, 1);
    assert_eq!(tell(&mut listener, 100_000, 9, 0, &node(2.0)).news, 0, "an older version");
    assert_eq!(tell(&mut listener, 100_000, 11, 1 << 30, &node(2.0)).news, 0, "much too old");
    for wrong in [
        Node { cpus: 0.0, ..node(0.0) },
        Node { speed: 1e9, ..node(0.0) },
        Node { runnable: f64::INFINITY, ..node(0.0) },
        Node { mem_total_bytes: 0, ..node(0.0) },
        Node { mem_available_bytes: 1 << 40, ..node(0.0) },
    ] {
        assert_eq!(tell(&mut listener, 100_000, 12, 0, &wrong).refused, 1, "{wrong:?}");
    }
    assert_eq!(tell(&mut listener, 100_000, u64::MAX, 0, &node(2.0)).refused, 1, "no version is so high");
    assert_eq!(tell(&mut listener, 101_000, u64::MAX / 4, 0, &node(2.0)).news, 1);
    assert_eq!(tell(&mut listener, 102_000, 12, 0, &node(3.0)).news, 0);
    assert_eq!(tell(&mut listener, 120_000, 13, 0, &node(3.0)).news, 1, "a wrong version is forgotten");
    assert_eq!(
        listener.get(121_000, address(1)).map(|(report, age)| (report.node("", age).runnable, age)),
        Some((3.0, 1000))
    );
}

#[test]
fn a_datagram_of_another_format_is_refused() {
    let mut gossip = Gossip::new(address(0), 5);
    assert_eq!(gossip.receive(0, &[]), Err(GossipError::Format(None)));
    assert_eq!(gossip.receive(0, &[9, 1]), Err(GossipError::Format(Some(9))));
    assert_eq!(gossip.receive(0, &[FORMAT, 1]), Err(GossipError::Damaged));
    assert_eq!(gossip.receive(0, &vec![FORMAT; 5000]), Err(GossipError::Long(5000)));
}

proptest! {
    #[test]
    fn no_datagram_does_harm(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), at in any::<usize>(), xor in any::<u8>(), now_ms in any::<u64>()) {
        let mut gossip = Gossip::new(address(0), 5);
        let _ = gossip.receive(now_ms, &bytes);
        if let Some(first) = bytes.first_mut() {
            *first = FORMAT;
        }
        let _ = gossip.receive(now_ms, &bytes);
        // A datagram that was right but for one byte.
        let mut other = Gossip::new(address(1), u64::MAX);
        let mut good = other.tick(now_ms, &node(1.0), &[address(0)], 3).remove(0).bytes;
        let at = at % good.len();
        good[at] ^= xor;
        let _ = gossip.receive(now_ms, &good);
        let _ = gossip.tick(now_ms, &node(f64::NAN), &[address(0), address(1), address(2)], now_ms);
        prop_assert!(gossip.iter(now_ms, u64::MAX).count() <= 20);
    }
}

#[test]
fn figures_are_as_old_as_their_measurement() {
    for (age_ms, told_ms) in [(700, 700), (9000, MOST_OWN_AGE_MS)] {
        let sent = Gossip::new(address(1), 1).tick(50_000, &Node { age_ms, ..node(1.0) }, &[address(2)], 1);
        let mut other = Gossip::new(address(2), 1);
        other.receive(80_000, &sent[0].bytes).expect("understood");
        assert_eq!(other.get(80_000, address(1)).expect("known").1, told_ms);
    }
}
