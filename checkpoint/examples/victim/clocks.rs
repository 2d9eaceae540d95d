//! The clocks that count from boot: none may go back, neither through the vDSO nor through the kernel.

use crate::calls::{millis, time_on};
use crate::{Meeting, fail};
use std::fmt::Write;

/// Clocks that a time namespace moves.
const CLOCKS: [(&str, i32); 4] = [
    ("monotonic", libc::CLOCK_MONOTONIC),
    ("boottime", libc::CLOCK_BOOTTIME),
    ("raw", libc::CLOCK_MONOTONIC_RAW),
    ("coarse", libc::CLOCK_MONOTONIC_COARSE),
];

fn ns(time: libc::timespec) -> u64 {
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Reads a clock through the vDSO (by the C library), and by a system call.
fn read(clock: i32) -> [u64; 2] {
    let (by_vdso, mut by_call) = (time_on(clock), millis(0));
    // SAFETY: the time outlives the call.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, &raw mut by_call) };
    [by_vdso, by_call].map(ns)
}

fn uptime() -> String {
    let text = std::fs::read_to_string("/proc/uptime").unwrap_or_default();
    text.split_whitespace().next().unwrap_or_default().to_string()
}

/// Reads all clocks again and again, and writes a line for each round to the file `times`.
pub fn run(meeting: &Meeting) {
    let mut last = [0u64; CLOCKS.len()];
    let mut text = String::new();
    let path = meeting.dir.join("times");
    let mut rounds = 0u64;
    while !meeting.dir.join("go").exists() {
        let mut line = String::new();
        for (n, (name, clock)) in CLOCKS.into_iter().enumerate() {
            let [by_vdso, by_call] = read(clock);
            if by_vdso < last[n] || by_call < by_vdso {
                fail(&format!("{name} goes back: {}, then {by_vdso} and {by_call}", last[n]));
            }
            last[n] = by_call;
            let _ = write!(line, "{name} {by_call} ");
        }
        let _ = writeln!(line, "uptime {}", uptime());
        text += &line;
        // The file is replaced by renaming, so that a reader finds whole lines.
        let new = meeting.dir.join("times.new");
        std::fs::write(&new, &text).expect("written");
        std::fs::rename(&new, &path).expect("renamed");
        if rounds == 3 {
            meeting.tell_ready();
        }
        rounds += 1;
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}
