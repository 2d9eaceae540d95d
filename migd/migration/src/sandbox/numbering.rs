//! Keeps the numbers of a sandbox's new tasks within blocks that home has reserved (`resources::processes::new_pids`).
//!
//! The kernel only counts on, and fork(2) must not wait for a supervisor. So PID 1 looks at the counter before the guests can have
//! used up their block, and sets it to the next one, which it has asked for ahead.

use anyhow::{Context, Result, bail};
use linux::{kernel, next_pid};
use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};
use wire::sandbox::{Blocks, SandboxEvent, Setup};

const LIMIT: &str = "sys/kernel/pid_max";

const NEXT: &str = "sys/kernel/ns_last_pid";

/// Tasks that guests can make in a millisecond: if they are at it, and when they begin.
const BUSY_RATE: i32 = 32;

const FIRST_RATE: i32 = 8;

/// The last numbers of a block, which are left for the time between two looks.
const MARGIN: i32 = 64;

/// A question may get lost in a move that fails.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// The counter of a sandbox's PID namespace.
pub struct Numbering {
    /// Absent where it may not be written.
    limit: Option<File>,
    next: File,
    /// The block in which the counter is, and its value at the last look.
    block: Range<i32>,
    last: i32,
    spare: Option<Range<i32>>,
    asked: Option<Instant>,
    /// Earlier blocks in which tasks live.
    used: Vec<Range<i32>>,
}

impl Numbering {
    /// Opens the files, before `/proc/sys` becomes read-only. Guests can reach them, but the kernel judges each write by
    /// its writer (`pid_ns_ctl_handler`).
    pub fn open(proc: &Path) -> Result<Numbering> {
        let open = |name: &str| {
            let path = proc.join(name);
            let file = File::options().read(true).write(true).open(&path);
            file.with_context(|| format!("cannot open {}", path.display()))
        };
        let next = open(NEXT).context("the kernel lacks CONFIG_CHECKPOINT_RESTORE")?;
        let limit = open(LIMIT).ok();
        Ok(Numbering { limit, next, block: 0..0, last: 0, spare: None, asked: None, used: Vec::new() })
    }

    /// Gives the sandbox home's largest PID, and its first block.
    pub fn begin(&mut self, proc: &Path, setup: &Setup) -> Result<()> {
        // Before Linux 6.14 there is one limit for the whole machine, which is not ours to change.
        let pid_max = setup.pid_max.to_string();
        let is_set = |mut limit: File| limit.write_all(pid_max.as_bytes()).is_ok();
        if kernel::version() < (6, 14) || !self.limit.take().is_some_and(is_set) {
            let text = fs::read_to_string(proc.join(LIMIT)).context("cannot read pid_max")?;
            let got: i32 = text.trim().parse().context("pid_max is not a number")?;
            if got < setup.new_pids.end {
                bail!(
                    "this kernel's largest PID ({got}) leaves no numbers for the guest's new threads (from {} on); \
                     raise kernel.pid_max on this node",
                    setup.new_pids.start
                );
            }
        }
        self.begin_again(setup)
    }

    /// Sets the first block of further guests.
    pub fn begin_again(&mut self, setup: &Setup) -> Result<()> {
        (self.spare, self.asked, self.used) = Default::default();
        self.enter(setup.new_pids.clone()).context("cannot set the number of the guest's next thread")
    }

    fn enter(&mut self, block: Range<i32>) -> std::io::Result<()> {
        self.next.write_all_at((block.start - 1).to_string().as_bytes(), 0)?;
        (self.last, self.block) = (block.start - 1, block);
        Ok(())
    }

    /// Takes further blocks, and returns what home has to hear.
    pub fn add(&mut self, blocks: Blocks) -> Vec<SandboxEvent> {
        match blocks {
            Blocks::Next(block) => {
                self.used.extend(self.spare.replace(block));
                self.asked = None;
            }
            Blocks::Earlier(blocks) => self.used.extend(blocks),
        }
        let empty = self.used.extract_if(.., |block| !block.clone().any(next_pid::is_in_use));
        empty.map(|block| SandboxEvent::PidsUnused { first: block.start }).collect()
    }

    /// Looks at the counter. Returns the time until the next look, ms, and whether home is to be asked for a block.
    pub fn look(&mut self) -> (u16, bool) {
        let mut text = [0; 16];
        let length = self.next.read_at(&mut text, 0).unwrap_or(0);
        let last = String::from_utf8_lossy(&text[..length]).trim().parse().unwrap_or(self.last);
        let rate = if std::mem::replace(&mut self.last, last) == last { FIRST_RATE } else { BUSY_RATE };
        let left = if last >= self.block.start - 1 { self.block.end - last } else { 0 };
        let may_ask = self.spare.is_none() && self.asked.is_none_or(|at| at.elapsed() > ASK_AGAIN);
        let asks = left <= self.block.len() as i32 * 7 / 8 && may_ask;
        if asks {
            self.asked = Some(Instant::now());
        }
        if left <= MARGIN {
            let old = self.block.clone();
            match self.spare.take().map(|spare| self.enter(spare)) {
                Some(Ok(())) => self.used.push(old),
                // While home is silent, the numbers of ended tasks serve again. The kernel passes over the others.
                _ => _ = self.enter(old),
            }
        }
        (((self.block.end - self.last) / rate).clamp(1, 1000) as u16, asks)
    }
}
