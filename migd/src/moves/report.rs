//! Turns a shepherd's figures of a move into those that users see.

use api::{FreezeInfo, MigrationInfo, PostCopyInfo, RoundInfo};
use wire::control::MoveFigures;
use wire::session::{PulledFigures, RoundFigures};

/// Completes the report of a move that has succeeded.
pub fn with_figures(info: MigrationInfo, figures: &MoveFigures) -> MigrationInfo {
    MigrationInfo {
        bytes: figures.bytes,
        wire_bytes: figures.wire_bytes + figures.post_copy.map_or(0, |late| late.wire_bytes),
        pages: figures.pages,
        rounds: figures.rounds,
        freeze_ms: ms(figures.freeze_us),
        round_list: figures.round_list.iter().map(round_info).collect(),
        freeze: split(figures),
        post_copy: figures.post_copy.as_ref().map(|figures| Box::new(post_copy(figures))),
        direct_folders: figures
            .direct_folders
            .0
            .iter()
            .map(|folder| folder.name.display().to_string())
            .collect(),
        through_home: figures.through_home.clone(),
        ..info
    }
}

fn post_copy(figures: &PulledFigures) -> PostCopyInfo {
    PostCopyInfo {
        pages: figures.pages,
        faults: figures.faults,
        fault_ms: ms(figures.waited_us) / figures.faults.max(1) as f64,
        worst_fault_ms: ms(figures.worst_us),
        ms: ms(figures.took_us),
    }
}

fn ms(us: u64) -> f64 {
    us as f64 / 1000.0
}

fn round_info(round: &RoundFigures) -> RoundInfo {
    RoundInfo { pages: round.pages, wire_bytes: round.wire_bytes, ms: ms(round.us) }
}

/// The parts of the freeze time.
fn split(figures: &MoveFigures) -> FreezeInfo {
    // In the last round, the process was frozen. Without any round, all memory is sent with the state.
    let pages_us = figures.round_list.last().map_or(0, |round| round.us);
    let known = figures.stop_us + pages_us + figures.state_us + figures.commit_us;
    FreezeInfo {
        stop_ms: ms(figures.stop_us),
        pages_ms: ms(pages_us),
        state_ms: ms(figures.state_us),
        restore_ms: ms(figures.freeze_us.saturating_sub(known)),
        commit_ms: ms(figures.commit_us),
    }
}
