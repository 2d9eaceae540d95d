//! A line on the terminal that says what a command is doing, once that has taken a second.
//!
//! Off a terminal nothing is written, so scripts and logs never see it.

use crate::output::clean;
use nix::sys::signal::{SigSet, SigmaskHow};
use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Work that is done sooner shows no line.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const DRAWN_EVERY: Duration = Duration::from_millis(200);
/// Erases the line, and puts the cursor at its beginning.
const ERASE: &str = "\r\x1b[K";

/// Whether a line of progress would be seen: standard error is a terminal that can erase a line, and this command is in
/// its foreground.
pub fn is_seen() -> bool {
    io::stderr().is_terminal()
        && std::env::var_os("TERM").is_some_and(|kind| kind != "dumb")
        && nix::unistd::tcgetpgrp(io::stderr()).is_ok_and(|group| group == nix::unistd::getpgrp())
}

/// The line of one piece of work. Dropping it erases the line.
#[derive(Debug)]
pub struct Progress(Option<(Sender<String>, JoinHandle<()>)>);

impl Progress {
    /// Begins a piece of work.
    pub fn begin(text: impl Into<String>) -> Progress {
        match is_seen() {
            true => Progress::on(io::stderr(), text.into(), SHOWN_AFTER),
            false => Progress(None),
        }
    }

    fn on(terminal: impl Write + Send + 'static, text: String, after: Duration) -> Progress {
        let (texts, news) = mpsc::channel();
        // The thread inherits the mask. Signals must go on reaching the threads that wait for them.
        let Ok(mask) = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK) else { return Progress(None) };
        let drawing = std::thread::Builder::new().spawn(move || draw(terminal, text, &news, after));
        let _ = mask.thread_set_mask();
        Progress(drawing.ok().map(|drawing| (texts, drawing)))
    }

    /// Says how far the work is.
    pub fn set(&self, text: String) {
        if let Some((texts, _)) = &self.0 {
            let _ = texts.send(text);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((texts, drawing)) = self.0.take() {
            drop(texts);
            let _ = drawing.join();
        }
    }
}

fn draw(mut terminal: impl Write, mut text: String, news: &Receiver<String>, after: Duration) {
    let begun = Instant::now();
    let (mut next, mut is_shown) = (begun + after, false);
    loop {
        if Instant::now() >= next {
            // Without wrapping (DECAWM), a narrow terminal cuts the line instead of scrolling.
            let line = format!("{ERASE}\x1b[?7l[{} s] {}\x1b[?7h", begun.elapsed().as_secs(), clean(&text));
            let _ = terminal.write_all(line.as_bytes());
            (next, is_shown) = (Instant::now() + DRAWN_EVERY, true);
        }
        match news.recv_timeout(next.saturating_duration_since(Instant::now())) {
            Ok(new) => text = new,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    if is_shown {
        let _ = terminal.write_all(ERASE.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Read};

    #[test]
    fn long_work_shows_its_last_step_and_leaves_no_line() {
        let (screen, terminal) = io::pipe().expect("a pipe");
        let progress = Progress::on(terminal, "first".into(), Duration::ZERO);
        progress.set("second\n!".into());
        let (mut screen, mut seen) = (BufReader::new(screen), Vec::new());
        screen.read_until(b'!', &mut seen).expect("read");
        drop(progress);
        screen.read_to_end(&mut seen).expect("read");
        let seen = String::from_utf8(seen).expect("text");
        assert!(seen.contains(" s] first") && seen.contains(" s] second"), "{seen:?}");
        assert!(seen.ends_with(ERASE) && !seen.contains('\n'), "{seen:?}");
    }

    #[test]
    fn short_work_shows_nothing() {
        let (screen, terminal) = io::pipe().expect("a pipe");
        Progress::on(terminal, "first".into(), Duration::from_hours(1)).set("second".into());
        assert_eq!(io::read_to_string(screen).expect("read"), "");
    }
}
