//! Rounds that are sent through a stream: the copy at its other end must be the process' memory.

use super::harness::Case;
use super::model::Model;
use super::victims::can_track;
use checkpoint::image::stream::{Compress, Options, StreamError};
use checkpoint::live::convergence::{Costs, Measured, Rule, Verdict};
use checkpoint::live::source::Source;
use checkpoint::live::stream::RoundReader;
use checkpoint::tracee::Tracee;
use std::io::BufWriter;
use std::time::Duration;

#[test]
fn rounds_until_they_are_short_then_the_freeze() {
    if !can_track() {
        return;
    }
    for compress in [Compress::Off, Compress::Auto, Compress::Level(1)] {
        for case in ["busy-writer", "busy-mapper", "busy-exec"] {
            send(case, Options { compress });
        }
    }
}

fn send(case: &str, options: Options) {
    let place = Case::new();
    let victim = place.start_victim(case);
    let (from, to) = std::io::pipe().expect("a pipe");
    let pid = victim.pid();
    // The target reads while the source sends.
    let target = std::thread::spawn(move || {
        let (mut from, mut reader, mut model) = (from, RoundReader::default(), Model::default());
        loop {
            let head = reader.next(&mut from, model.receiver::<StreamError>());
            if head.expect("a whole round").last {
                return model;
            }
        }
    });
    let mut out = BufWriter::new(to);
    let mut source = Source::start(pid, options).expect("starts");
    let rule = Rule { max_downtime: Duration::from_millis(15), ..Rule::default() };
    let costs = Costs::of_link(5e8, Duration::from_millis(5), 0);
    let mut rounds = Vec::new();
    let verdict = loop {
        let sent = source.round(&mut out).expect("sent");
        assert!(sent.stats.pages >= sent.round.pages());
        let left = source.dirty_pages();
        rounds.push(Measured { pages: sent.round.pages(), left, took: sent.round.took });
        match rule.judge(&rounds, &costs) {
            Verdict::AnotherRound => {}
            verdict => break verdict,
        }
    };
    let frozen = Tracee::freeze(pid).expect("freezes");
    let last = source.last(&mut out).expect("sent");
    println!("{case}: {verdict:?} after {} rounds, the last with {} pages", rounds.len(), last.round.pages());
    assert!(!last.carried().is_empty());
    let model = target.join().expect("the target reads all");
    let wrong = model.wrong_pages(&frozen);
    frozen.thaw().expect("goes on");
    assert!(wrong.is_empty(), "{case}: {} pages are wrong: {:?}", wrong.len(), &wrong[..wrong.len().min(9)]);
    source.stop();
    super::traces::assert_none(pid);
    place.passes(victim, case);
}
