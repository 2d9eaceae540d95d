//! `mount.migd`, a helper of mount(8) that gives a network file system a chosen device number.
//!
//! The kernel gives such a file system the lowest number that is free (`get_anon_bdev`, fs/super.c), and so another one on each node.
//! A process would find another `st_dev` after a move. The helper takes all lower numbers for a moment.

use anyhow::{Context, bail, ensure};
use linux::mounts::TakenNumbers;
use nix::sys::stat::{major, minor};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The numbers that may be chosen. Lower ones are in use on most machines, and each one below the chosen one takes a descriptor.
pub const NUMBERS: std::ops::RangeInclusive<u64> = 500..=9999;

/// NFS 4 takes further numbers on its way to the export, and other mounts may come and go meanwhile.
const ATTEMPTS: usize = 5;

/// The arguments with which mount(8) calls a helper.
#[derive(clap::Args)]
pub struct MountArgs {
    source: OsString,
    folder: PathBuf,
    /// `migd.` and the type of the file system
    #[arg(short = 't')]
    kind: String,
    /// `device=NUMBER`, and the options of the file system
    #[arg(short = 'o', value_delimiter = ',')]
    options: Vec<String>,
    #[arg(short = 's')]
    sloppy: bool,
    #[arg(short = 'f')]
    fake: bool,
    #[arg(short = 'n')]
    no_mtab: bool,
    #[arg(short = 'v')]
    verbose: bool,
}

pub fn main(args: MountArgs) -> anyhow::Result<()> {
    let kind = args.kind.strip_prefix("migd.").context("write the type as migd.TYPE, such as migd.nfs")?;
    let (chosen, options): (Vec<&str>, _) =
        args.options.iter().map(String::as_str).partition(|option| option.starts_with("device="));
    let wanted = chosen.last().and_then(|option| option["device=".len()..].parse().ok());
    let wanted = wanted.filter(|number| NUMBERS.contains(number)).with_context(|| {
        format!(
            "add the option device=NUMBER, from {} to {}, the same on all nodes",
            NUMBERS.start(),
            NUMBERS.end()
        )
    })?;
    let flags = [(args.sloppy, "-s"), (args.fake, "-f"), (args.no_mtab, "-n"), (args.verbose, "-v")];
    let mut mount = Command::new("mount");
    mount.args(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag));
    mount.args(["-t", kind, "-o", &options.join(","), "--"]).arg(&args.source).arg(&args.folder);
    // Such a call makes no new file system.
    if args.fake || options.contains(&"remount") {
        return run(&mut mount);
    }
    let mut first = wanted;
    for attempt in 1..=ATTEMPTS {
        let taken = TakenNumbers::below(first).context("cannot take the lower device numbers")?;
        run(&mut mount)?;
        drop(taken);
        let found = number_of(&args.folder)?;
        if found == wanted {
            return Ok(());
        }
        // A folder with another number is better than none: jobs reach it through their homes.
        if attempt == ATTEMPTS || found < first || run(Command::new("umount").arg(&args.folder)).is_err() {
            eprintln!(
                "migd: {} is mounted, but has the device number 0:{found}\n  why:  0:{wanted} is taken, or the file system was mounted \
                 already\n  next: choose another number; for a second folder of one NFS server, add the option nosharecache",
                args.folder.display()
            );
            break;
        }
        first = (first + wanted).saturating_sub(found);
    }
    Ok(())
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().display().to_string();
    let status = command.status().with_context(|| format!("cannot run {name}"))?;
    ensure!(status.success(), "{name} has failed with {status}");
    Ok(())
}

fn number_of(folder: &Path) -> anyhow::Result<u64> {
    let device = folder.metadata().with_context(|| format!("cannot look at {}", folder.display()))?.dev();
    if major(device) != 0 {
        bail!("{} is mounted, and has the number of its disk: leave `migd.` out", folder.display());
    }
    Ok(minor(device))
}
