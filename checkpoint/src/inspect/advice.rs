//! Advice to users: how to get rid of blockers.

use super::{Rules, sockets};

/// Most pieces of advice that are given at a time.
const MOST: usize = 3;

/// Advice against blockers of these kinds, each piece once.
pub fn advice<'a>(kinds: impl IntoIterator<Item = &'a str>, rules: Rules) -> String {
    let mut out: Vec<&str> = Vec::new();
    for kind in kinds {
        let one = match rules {
            Rules::Homed => for_move(kind),
            Rules::Standalone => for_image(kind),
        };
        if !out.contains(&one) && out.len() < MOST {
            out.push(one);
        }
    }
    out.join("; ")
}

fn for_move(kind: &str) -> &'static str {
    match kind {
        "lock" => "try again when the program has released the lock",
        "tree" => "move the process that started them all: a subtree moves as a whole",
        "mapping" => {
            "move the process that started both, if another one shares the memory; \
                      `migckpt dump --tree` saves kinds of memory that do not move"
        }
        "namespace" => "start the job in a way that can move: see docs/containers.md",
        "limit" => "move all processes of its control group together, or start it without that limit",
        "core" => {
            "start it after `ulimit -c 0`, or give all nodes the same plain name as kernel.core_pattern"
        }
        "cpu" => "choose a node with a CPU like its own",
        "kernel" | "identity" => "leave it on its node: `mosctl pin` keeps the balancer from trying",
        _ => "try again when the program has closed what is named",
    }
}

fn for_image(kind: &str) -> &'static str {
    match kind {
        sockets::CONNECTION => {
            "save it with --tcp-keep: its connections are kept until it is restored on this machine; \
                                or with --tcp-close: they end, and it can connect anew"
        }
        "lock" => "try again when the program has released the lock",
        super::GPU => "see what docs/gpus.md says about saving jobs",
        "tree" => "save the process that started them all, with --tree",
        "namespace" => "save a container by itself: name the PID of its first process",
        "container" => "see what docs/containers.md says about images",
        "kernel" | "cpu" | "identity" => "start the program without what is named: no image can carry that",
        _ => "end what is named, or try again when the program has closed it",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_piece_once() {
        let both = advice(["fd", "lock", "fd", "mapping", "namespace"], Rules::Homed);
        assert_eq!(both.matches("has closed").count(), 1);
        assert!(!both.contains("container"), "a few are enough: {both}");
        assert!(advice([sockets::CONNECTION], Rules::Standalone).contains("--tcp-close"));
    }
}
