//! Tests the copies of home's files that a host keeps on its disk.

use systest::lab::{Lab, wait_until};

const LENGTH: u64 = 16 << 20;

/// Has a new job on node 2 print the sum of a file, which must be home's. Returns the bytes that node 2 has received.
fn read_away(lab: &Lab, file: &str) -> u64 {
    let received = || -> u64 {
        let count = r#"awk 'NR > 2 && $1 != "lo:" { n += $2 } END { printf "%.0f", n }' /proc/net/dev"#;
        lab.sh("node2", count).ok().parse().expect("a number")
    };
    let job =
        lab.start_away("reader", &format!("mosrun -J reader sh -c 'read line </srv/go; exec cksum {file}'"));
    let before = received();
    lab.sh("node1", "echo >/srv/go").ok();
    assert_eq!(job.end().ok(), lab.sh("node1", &format!("cksum {file}")).ok());
    lab.await_end("reader");
    received() - before
}

#[test]
fn a_file_crosses_the_link_once_and_is_always_homes() {
    let lab = still_lab!(2);
    // A disk that is nine tenths full gets no copies.
    lab.sh("node2", "cd /run/mos/state && mkdir -p files && mount -t tmpfs -o mode=700,size=256M none files")
        .ok();
    let make = format!("head -c {LENGTH} /dev/urandom >/srv/open && install -m 600 /srv/open /srv/secret");
    let make = format!("{make} && mkdir -m 700 /srv/closed && cp /srv/open /srv/closed");
    lab.sh("node1", &format!("mkfifo /srv/go && {make}")).ok();
    assert!(read_away(&lab, "/srv/open") > LENGTH);
    // A busy host keeps less at a time.
    wait_until("a read from the cache", || read_away(&lab, "/srv/open") < LENGTH / 8);

    // The same length and time of change, and other bytes in the middle.
    let change =
        "touch -r open then && printf other | dd of=open bs=1M seek=5 conv=notrunc && touch -r then open";
    lab.sh("node1", &format!("cd /srv && {change}")).ok();
    assert!(read_away(&lab, "/srv/open") < LENGTH / 4);

    let copies = || lab.sh("node2", "find /run/mos/state/files -size +8M").ok();
    let copy = copies();
    lab.sh("node2", &format!("dd if=/dev/urandom bs=1M count=9 conv=notrunc of={copy}")).ok();
    assert!(read_away(&lab, "/srv/open") > LENGTH / 2);

    for private in ["/srv/secret", "/srv/closed/open"] {
        assert!(read_away(&lab, private) > LENGTH);
        assert_eq!(copies(), copy, "others may not read {private}");
    }
}
