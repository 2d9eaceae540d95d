//! Moves the programs that check themselves in the engine's tests (`checkpoint/examples/victim`). A move differs from a
//! restore: memory is placed ahead, and a deputy or a sandbox may still have the process' earlier state.

use systest::build::program;
use systest::skip;

/// Out, home and out again with retained memory, on to another host, and home without such memory.
const ALL_WAYS: &str = "node2 home node2 node3 home";

fn survive(cases: &str) {
    let lab = still_lab!(3);
    std::fs::copy(program("examples/victim"), lab.srv("node1", "victim")).expect("copied");
    for case in cases.split(' ') {
        // Home follows writes until it hears that the last host retains nothing. That shows in the flags of mappings.
        let script = format!(
            "mkdir /srv/{case}; cd /srv/{case}; mosrun ../victim {case} $PWD &
             until [ -e ready ]; do kill -0 $! || exit; sleep 0.02; done
             for node in {ALL_WAYS}; do migrate $! $node >&2 || kill -9 $!; done
             while grep -qs '^VmFlags.* uw' /proc/$!/smaps; do sleep 0.02; done; touch go; wait $!"
        );
        assert!(lab.sh("node1", &script).ok().contains(&format!("PASS {case}")));
    }
}

#[test]
fn victims_check_themselves_after_all_ways() {
    survive(
        "memory stacks threads futexes membarrier signals altstack files timers clocks deadlines waits restart",
    );
}

#[test]
fn protection_keys_go_along() {
    if !std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|cpus| cpus.contains(" ospke")) {
        return skip("this CPU or kernel has no protection keys");
    }
    survive("pkeys pkeys-family");
}
