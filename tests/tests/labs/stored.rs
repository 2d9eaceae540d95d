//! What a cluster of an earlier release has stored when its power was cut. `checkpoint/tests/released/make-cluster` has made the sample.

use systest::bed::{Bed, NODES};
use systest::build::source;

/// The steps of a job that has gone on, and has not started again.
const RESUMED: &str = "started\nall there\n";

/// Lets a job of the sample end, and returns the steps that it has noted.
fn finish(bed: &Bed, folder: &str, job: &str) -> String {
    bed.sh("node1", &format!("touch /data/signals/{job}.go")).ok();
    let steps = format!("/data/{folder}/{job}.steps");
    bed.until("node1", &format!("grep -qE '^(all there|lost)' {steps} && cat {steps}"))
}

#[test]
fn a_cluster_of_18e70974_goes_on_with_all_that_it_has_stored() {
    let bed = bed!(&source().join("checkpoint/tests/released/18e70974/cluster.disk.zst"));
    for node in NODES {
        // A saved job is kept for 30 days from the time of this file.
        let unpack =
            format!("tar -xf /data/{node}.tar -C / && find /var/lib/migd -name dump.said -exec touch {{}} +");
        bed.sh(node, &format!("{unpack} && systemctl enable --now migd")).ok();
    }

    // The service answers with the time of its first start, at the address of its route.
    let answer = bed.until("node1", "curl -sf -m 5 10.77.0.200:8080");
    assert_eq!(answer, bed.sh("node1", "cat /data/web.answer").ok());
    bed.until("node2", "curl -sf -m 5 10.77.0.201:8081");

    assert_eq!(finish(&bed, "shared", "parked"), RESUMED);
    bed.sh_as("alice", "node1", "mosq wait 2 && mosq resume 1 -t 1h").ok();
    assert_eq!(finish(&bed, "shared", "saved"), RESUMED);
    bed.sh_as("alice", "node1", "mosq wait 1").ok();

    // The job was taken over once. It goes on from the checkpoint that its heir has made.
    bed.sh_as(
        "alice",
        "node1",
        "touch signals/heir.go && cat takeover/*-node2-*/heir && mosrun -R takeover/*-node1-*",
    )
    .ok();
    assert_eq!(finish(&bed, "heir", "heir"), RESUMED);

    // The job makes its change again, which it notes once only if the journal was undone.
    bed.sh_as("alice", "node1", "touch signals/series.go && mosrun -R series/series/*").ok();
    assert_eq!(finish(&bed, "series", "series"), "started\nchanged\nall there\n");

    // The sample was made on NFS, where root's files belong to nobody.
    bed.sh("node1", "chown root /data/container/container.steps").ok();
    bed.sh("node1", "touch /data/signals/container.go && migckpt restore /data/container/image").ok();
    assert_eq!(finish(&bed, "container", "container"), RESUMED);
}
