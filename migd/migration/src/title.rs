//! The words that `ps` shows for this process.

use anyhow::Context;
use linux::proc::status::Stat;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Numbers of the fields `arg_start` and `arg_end` in `/proc/PID/stat` (proc_pid_stat(5)).
const FIELDS: [usize; 2] = [48, 49];

/// Gives these options among the words other values.
pub fn set_options(options: &[(&str, &str)]) -> anyhow::Result<()> {
    let text = std::fs::read_to_string("/proc/self/cmdline")?;
    let mut words: Vec<&str> = text.trim_end_matches('\0').split('\0').collect();
    for (option, value) in options {
        words.iter_mut().skip_while(|word| *word != option).nth(1).into_iter().for_each(|word| *word = value);
    }
    set(&words)
}

/// Replaces the words with which this process was started, as far as there is room. Nobody may read them any more.
pub fn set(words: &[&str]) -> anyhow::Result<()> {
    let stat = Stat::read(std::process::id() as i32)?;
    let place = |field: usize| stat.field(field)?.parse::<u64>().ok();
    let [Some(start), Some(end)] = FIELDS.map(place) else {
        anyhow::bail!("the kernel does not tell where they are")
    };
    let mut text = words.join("\0").into_bytes();
    // The last byte stays zero: with another one there, the kernel shows the environment as well (`get_mm_cmdline`,
    // fs/proc/base.c).
    let room = end.saturating_sub(start) as usize;
    text.truncate(room.saturating_sub(1));
    text.resize(room, 0);
    let memory = File::options().write(true).open("/proc/self/mem").context("cannot open its own memory")?;
    memory.write_all_at(&text, start).context("cannot write to its own memory")
}
