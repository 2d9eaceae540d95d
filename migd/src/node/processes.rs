//! Reads every process of this node from `/proc`, cheaply.
//!
//! Only the node's own `/proc` counts. Several nodes may share a kernel, each in a PID namespace of its own, and
//! `/proc/loadavg` and `/proc/stat` would describe all of them together.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

pub use machine::process::owner;

/// The name of shepherds and of a sandbox's own processes in top(1). With `migd` in it, `pkill migd` would end jobs.
pub const SHEPHERD: &CStr = c"mosshepherd";
/// The most processes that are looked at. Further ones are not seen.
const MAX_PROCESSES: usize = 200_000;
/// The most open files of a process that are looked at.
const MAX_FILES: usize = 256;
/// Number of new reads that makes it worth a look where they come from.
const MANY_READS: u64 = 50;
/// The most threads of a process whose state is looked at.
const MAX_THREADS: usize = 4096;

/// A process, as `/proc/PID/stat` describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stat {
    /// The PID on this node.
    pub pid: i32,
    pub parent: i32,
    /// The state: `R`, `S`, `T`, `Z`, …
    pub state: char,
    /// The start time, in clock ticks after boot. It tells the process from a later one with the same PID.
    pub start_time: u64,
    /// User and system CPU time, ms.
    pub cpu_ms: u64,
    /// The part of the CPU time that was spent in the kernel, ms.
    pub system_ms: u64,
    /// Page faults that read nothing from a disk.
    pub faults: u64,
    /// The CPU time of children that have ended and were waited for, and of their own such children, ms.
    pub children_ms: u64,
    /// The part of it that was spent in the kernel, ms.
    pub children_system_ms: u64,
    /// Page faults of these children.
    pub children_faults: u64,
    pub rss_bytes: u64,
    /// The part of it that the parent has too. Only the sampler finds that out.
    pub common_bytes: u64,
    /// The start of the stack.
    pub stack: u64,
    pub threads: u32,
    /// The name of the program.
    pub comm: String,
    pub session: i32,
    /// Device number of the terminal; 0: the process has none.
    pub terminal: u64,
    /// The process is in the foreground of its terminal.
    pub in_foreground: bool,
}

/// The reads and writes of a process so far, be it from files, pipes or terminals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    /// Number of system calls that read.
    pub reads: u64,
    /// Number of system calls that write.
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The part of them that is bound for a disk, in whole pages.
    pub stored_bytes: u64,
    /// The process has pipes or sockets from which it can read. Looked up only if it reads much.
    pub has_streams: bool,
    /// The sum of its positions in the files that it can read, bytes. Looked up only if it reads much.
    pub positions: u64,
    /// Its working directory lies in a folder of the setting `shared`.
    pub works_in_shared: bool,
}

/// The units of this kernel's figures.
#[derive(Debug, Clone, Copy)]
pub struct Units {
    ticks_per_second: u64,
    page: u64,
}

impl Units {
    /// Asks the kernel for its units.
    pub fn find() -> Units {
        use nix::unistd::{SysconfVar, sysconf};
        let ask = |what, usual| sysconf(what).ok().flatten().filter(|n| *n > 0).map_or(usual, |n| n as u64);
        Units { ticks_per_second: ask(SysconfVar::CLK_TCK, 100), page: ask(SysconfVar::PAGE_SIZE, 4096) }
    }
}

/// Reads every process, by PID.
pub fn scan(units: Units) -> io::Result<BTreeMap<i32, Stat>> {
    let mut buffer = Vec::with_capacity(1024);
    let read = |entry: fs::DirEntry| {
        let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
        Some((pid, read_into(&format!("/proc/{pid}/stat"), units, &mut buffer)?))
    };
    Ok(fs::read_dir("/proc")?.take(MAX_PROCESSES).flatten().filter_map(read).collect())
}

/// A process and its ancestors among `stats`. Their number bounds the walk, whatever parents `/proc` has shown.
pub fn line_of<'a>(stat: &'a Stat, stats: &'a BTreeMap<i32, Stat>) -> impl Iterator<Item = &'a Stat> {
    std::iter::successors(Some(stat), |stat| stats.get(&stat.parent)).take(stats.len())
}

/// Reads one process; `None`: there is none.
pub fn read(pid: i32, units: Units) -> Option<Stat> {
    read_into(&format!("/proc/{pid}/stat"), units, &mut Vec::new())
}

fn read_into(path: &str, units: Units, buffer: &mut Vec<u8>) -> Option<Stat> {
    let mut look = || {
        buffer.clear();
        fs::File::open(path).ok()?.take(4096).read_to_end(buffer).ok()?;
        parse(buffer, units)
    };
    // A leader is dead for a moment when another thread takes its place by execve(2).
    let stat = look().and_then(|stat| if stat.has_ended() { look().or(Some(stat)) } else { Some(stat) });
    // A witness descends from a job, and is no part of it.
    stat.filter(|stat| stat.comm != checkpoint::deputy::WITNESS_NAME)
}

/// Parses `/proc/PID/stat` (proc_pid_stat(5)). The name may hold anything, so it ends at the last `)`.
fn parse(bytes: &[u8], units: Units) -> Option<Stat> {
    let open = bytes.iter().position(|b| *b == b'(')?;
    let close = bytes.iter().rposition(|b| *b == b')')?;
    let pid = std::str::from_utf8(&bytes[..open]).ok()?.trim().parse().ok()?;
    let comm = String::from_utf8_lossy(bytes.get(open + 1..close)?).into_owned();
    let fields: Vec<&str> = std::str::from_utf8(&bytes[close + 1..]).ok()?.split_ascii_whitespace().collect();
    // The list in the manual counts from 1; the state is number 3.
    let field = |number: usize| fields.get(number - 3).copied();
    let number = |at: usize| field(at)?.parse::<u64>().ok();
    let ticks = number(14)?.saturating_add(number(15)?);
    let ms = |ticks: u64| ticks.saturating_mul(1000) / units.ticks_per_second;
    Some(Stat {
        pid,
        parent: field(4)?.parse().ok()?,
        state: field(3)?.chars().next()?,
        start_time: number(22)?,
        cpu_ms: ms(ticks),
        system_ms: ms(number(15)?),
        faults: number(10)?,
        children_ms: ms(number(16)?.saturating_add(number(17)?)),
        children_system_ms: ms(number(17)?),
        children_faults: number(11)?,
        rss_bytes: number(24)?.saturating_mul(units.page),
        common_bytes: 0,
        stack: number(28).unwrap_or(0),
        threads: number(20)?.min(u64::from(u32::MAX)) as u32,
        comm,
        session: field(6)?.parse().ok()?,
        terminal: u64::from(field(7)?.parse::<i32>().ok()? as u32),
        in_foreground: field(5) == field(8),
    })
}

/// Reads how much a process has read and written so far (proc_pid_io(5)). The sources of its reads are looked up only
/// if there are many more reads than `known`, because that takes a look at each open file.
pub fn reading(pid: i32, known: u64, shared: &[PathBuf]) -> Option<Reading> {
    let reading = parse_io(&fs::read_to_string(format!("/proc/{pid}/io")).ok()?)?;
    let reads_much = reading.reads > known.saturating_add(MANY_READS);
    let (has_streams, positions) = if reads_much { sources(pid) } else { (false, 0) };
    let directory = (!shared.is_empty()).then(|| fs::read_link(format!("/proc/{pid}/cwd")).ok()).flatten();
    let works_in_shared = directory.is_some_and(|path| shared.iter().any(|folder| path.starts_with(folder)));
    Some(Reading { has_streams, positions, works_in_shared, ..reading })
}

fn parse_io(text: &str) -> Option<Reading> {
    let field = |name: &str| -> Option<u64> {
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    };
    Some(Reading {
        reads: field("syscr:")?,
        writes: field("syscw:")?,
        read_bytes: field("rchar:")?,
        written_bytes: field("wchar:")?,
        stored_bytes: field("write_bytes:").unwrap_or(0),
        ..Reading::default()
    })
}

/// Whether a process can read from pipes or sockets, and the sum of its positions in its files.
fn sources(pid: i32) -> (bool, u64) {
    let (mut has_streams, mut positions) = (false, 0_u64);
    let Ok(files) = fs::read_dir(format!("/proc/{pid}/fd")) else { return (false, 0) };
    for file in files.take(MAX_FILES).flatten() {
        // The link's own mode tells what the file is open for (proc_pid_fd(5)); its target, what it is.
        let is_readable = file.metadata().is_ok_and(|link| link.mode() & 0o400 != 0);
        let Some(kind) = fs::metadata(file.path()).ok().filter(|_| is_readable).map(|file| file.file_type())
        else {
            continue;
        };
        has_streams |= kind.is_fifo() || kind.is_socket();
        if kind.is_file() {
            let name = file.file_name();
            let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", name.to_string_lossy()));
            let position =
                info.ok().and_then(|info| info.lines().next()?.strip_prefix("pos:")?.trim().parse().ok());
            positions = positions.saturating_add(position.unwrap_or(0_u64));
        }
    }
    (has_streams, positions)
}

/// Time since somebody last typed at the terminal in whose foreground a process is, ms. `None`: it is in no terminal's
/// foreground, or nobody has typed since its start. The line that started it does not count. The kernel notes the time
/// only each eighth second (`tty_update_time` in drivers/tty/tty_io.c).
pub fn typed_ms(stat: &Stat, age_ms: u64) -> Option<u64> {
    if stat.terminal == 0 || !stat.in_foreground {
        return None;
    }
    // The process may have closed its descriptors of the terminal. Its shell has not.
    let files = [stat.pid, stat.session].into_iter().flat_map(|pid| (0..3).map(move |fd| (pid, fd)));
    let terminal = files
        .filter_map(|(pid, fd)| fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok())
        .find(|file| file.file_type().is_char_device() && file.rdev() == stat.terminal)?;
    let since_ms = terminal.accessed().ok()?.elapsed().ok()?.as_millis() as u64;
    (since_ms < age_ms).then_some(since_ms)
}

/// Number of threads that run or could run, by process. Processes without any are left out. The threads of a process
/// that `has_rested` are not looked at one by one.
pub fn runnable(
    stats: &BTreeMap<i32, Stat>,
    units: Units,
    has_rested: impl Fn(&Stat) -> bool,
) -> BTreeMap<i32, usize> {
    let mut buffer = Vec::with_capacity(1024);
    let mut count = |stat: &Stat| {
        if stat.threads <= 1 {
            return usize::from(stat.state == 'R');
        }
        if stat.state != 'R' && has_rested(stat) {
            return 0;
        }
        let Ok(tasks) = fs::read_dir(format!("/proc/{}/task", stat.pid)) else { return 0 };
        let read = |task: fs::DirEntry| read_into(task.path().join("stat").to_str()?, units, &mut buffer);
        tasks.take(MAX_THREADS).flatten().filter_map(read).filter(|thread| thread.state == 'R').count()
    };
    stats.values().map(|stat| (stat.pid, count(stat))).filter(|(_, count)| *count > 0).collect()
}

/// The command line of a process, as `ps` shows it; empty if it has none (any more).
pub fn command_line(pid: i32) -> String {
    let mut bytes = Vec::new();
    if let Ok(file) = fs::File::open(format!("/proc/{pid}/cmdline")) {
        let _ = file.take(4096).read_to_end(&mut bytes);
    }
    let words: Vec<_> =
        bytes.split(|b| *b == 0).filter(|word| !word.is_empty()).map(String::from_utf8_lossy).collect();
    // A program may put anything there, and lists go to terminals.
    words.join(" ").replace(char::is_control, " ")
}

/// Milliseconds since boot, on the clock of start times.
pub fn uptime_ms() -> u64 {
    let text = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds: f64 = text.split(' ').next().and_then(|t| t.parse().ok()).unwrap_or(0.0);
    (seconds * 1000.0) as u64
}

impl Stat {
    /// Whether this is a daemon, a shepherd or one of a sandbox's own processes, by its name.
    pub fn is_ours(&self) -> bool {
        self.comm == "migd" || self.comm.as_bytes() == SHEPHERD.to_bytes()
    }

    /// Whether nothing of the process runs any more. If only its first thread has ended, the process is shown as a
    /// zombie as well, but has further threads.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, 'Z' | 'X') && self.threads <= 1
    }

    /// The age of the process, ms.
    pub fn age_ms(&self, units: Units, uptime_ms: u64) -> u64 {
        uptime_ms.saturating_sub(self.start_time.saturating_mul(1000) / units.ticks_per_second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn a_name_may_hold_anything() {
        let units = Units { ticks_per_second: 100, page: 4096 };
        let line = b"42 (a) R (b\xff) S 7 1 1 0 -1 0 0 0 0 0 50 25 0 0 20 0 3 0 999 1000 12 0\n";
        let stat = parse(line, units).expect("parses");
        assert_eq!((stat.pid, stat.parent, stat.state, stat.threads), (42, 7, 'S', 3));
        assert_eq!((stat.cpu_ms, stat.start_time, stat.rss_bytes), (750, 999, 12 * 4096));
        assert_eq!((stat.system_ms, stat.faults, stat.children_faults), (250, 0, 0));
        assert!(stat.comm.starts_with("a) R (b"));
        assert_eq!((stat.session, stat.terminal, stat.in_foreground), (1, 0, false));
        let io = "rchar: 5\nwchar: 7\nsyscr: 1\nsyscw: 2\nread_bytes: 9\n";
        let reading = Reading { reads: 1, writes: 2, read_bytes: 5, written_bytes: 7, ..Reading::default() };
        assert_eq!(parse_io(io), Some(reading));
        assert_eq!(parse_io("rchar: 5\n"), None);
    }

    #[test]
    fn we_are_there_and_run() {
        let units = Units::find();
        let stats = scan(units).expect("a /proc");
        let own = std::process::id() as i32;
        assert_eq!(stats[&own].pid, own);
        assert!(runnable(&stats, units, |_| false)[&own] >= 1);
        assert!(command_line(own).contains("migd"));
        assert_eq!(owner(own), Some(nix::unistd::getuid().as_raw()));
        let (before, pipe) = (sources(own), nix::unistd::pipe().expect("a pipe"));
        let file = tempfile::tempfile().expect("a file");
        file.write_at(b"0123456789", 0).expect("written");
        (&file).read_exact(&mut [0; 7]).expect("read");
        assert!(sources(own).0 && sources(own).1 >= before.1.min(7), "{before:?} {pipe:?}");
        assert!(read(own, units).expect("there").age_ms(units, uptime_ms()) < 600_000);
    }

    proptest! {
        #[test]
        fn no_line_panics(line in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse(&line, Units { ticks_per_second: 100, page: 4096 });
        }
    }
}
