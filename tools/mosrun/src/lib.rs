//! `mosrun`: starts a job that may migrate.
//!
//! The program registers its own process with the daemon and executes the command: the job is the caller's child, with
//! everything that a child inherits. The daemon sees the exec as the end of the connection.
//!
//! Nothing of mosrun is left in the job: no descriptor, no signal disposition or mask, no thread. Only a spread job with
//! checkpoints has it as its parent (`migd keep`).

#![forbid(unsafe_code)]

use api::client::Client;
use api::{ApiError, Checkpointing, ErrorKind, JobSpec, Request, Response, is_job_name, shortened_command};
use clap::{CommandFactory, Parser};
use command_line::{output, quantity};
use detach::{Detached, Part};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::fstat;
use std::ffi::{CString, OsString};
use std::io::Write;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use std::time::Duration;

mod checkpoints;
mod detach;
mod mpi;

/// Exit code if mosrun itself fails.
const FAILED: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Start a job that may migrate. It starts here, and moves when the balancer finds that worth it
#[derive(Debug, Parser)]
#[command(
    name = "mosrun",
    version,
    disable_help_flag = true,
    trailing_var_arg = true,
    override_usage = "mosrun [OPTIONS] [--] COMMAND [ARG...]",
    after_help = "The exit status is the command's; 128+N if it dies of signal N; 121 if it was lost with \
                  its node; 125 if mosrun itself fails, 126 if the command cannot be executed, 127 if it is not found; 2 if the options \
                  are wrong."
)]
pub struct Args {
    /// Stay home for good; without a command: print this help
    #[arg(short = 'h', long)]
    home: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Start on the best node
    #[arg(short, long, conflicts_with_all = ["home", "on"])]
    best: bool,
    /// Start on this node, or not at all
    #[arg(short = 'r', long, value_name = "NODE", conflicts_with = "home")]
    on: Option<String>,
    /// Run only on these nodes: names, numbers, ranges such as node[2-5], or classes
    #[arg(short = 'j', long, value_name = "N1,N2,N5-N7", value_delimiter = ',', conflicts_with = "home")]
    any_of: Vec<String>,
    /// If no daemon takes the job in, run the command plainly, and warn
    #[arg(short = 'F', long)]
    fallback: bool,
    /// Pin it where it starts
    #[arg(short = 'L', long, overrides_with = "unlock")]
    lock: bool,
    /// Let it move (the default)
    #[arg(short = 'l', long, overrides_with = "lock")]
    unlock: bool,
    /// Memory it will need, such as 512M or 2G; it starts only where other jobs have not declared that
    #[arg(short, long, value_name = "SIZE", value_parser = quantity::size)]
    mem: Option<u64>,
    /// It computes
    #[arg(short, long, conflicts_with = "io_bound")]
    cpu_bound: bool,
    /// It mostly reads and writes: it stays home unless moved by hand
    #[arg(short, long)]
    io_bound: bool,
    /// The job's name; its processes answer to job:NAME
    #[arg(short = 'J', long, value_name = "NAME", value_parser = job_name)]
    job: Option<String>,
    /// Place each program of the job on the best node as it starts, as for `make -j12` or `mpiexec -n 8`. Parents and short programs run here, even with -j
    #[arg(long, conflicts_with_all = ["home", "lock"])]
    spread: bool,
    /// Give it this address of the local network as its own, which moves with it and its connections (root only)
    #[arg(long, value_name = "IP", conflicts_with_all = ["spread", "fallback", "checkpoint_every", "restore"])]
    address: Option<IpAddr>,
    /// Longest freeze the balancer may cause, such as 500ms
    #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
    max_downtime: Option<Duration>,
    /// How long it waits for a link that is cut, instead of the node's `patience`
    #[arg(long, value_name = "DUR", value_parser = quantity::patience)]
    patience: Option<Duration>,
    #[command(flatten)]
    socket: command_line::arguments::Socket,
    #[command(flatten)]
    checkpoints: checkpoints::Checkpoints,
    #[command(flatten)]
    detach: detach::Detach,
    /// The command and its arguments
    #[arg(value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn job_name(text: &str) -> Result<String, String> {
    match is_job_name(text) {
        true => Ok(text.into()),
        false => Err("a job's name is 1 to 64 letters, digits and -_.+@%, and not only digits".into()),
    }
}

/// Executes the keeper of a spread job with checkpoints, which runs this command again as its child. Returns only if that fails.
fn become_keeper(args: &Args, wishes: &Checkpointing) -> (u8, ApiError) {
    let refuse = |why, next| (FAILED, output::error(ErrorKind::Usage, "nothing was started", why, next));
    if args.detach.is_wanted() {
        let next = "detach that one: mosrun --detach -h mosrun --spread -A …";
        return refuse("a spread job with checkpoints needs a mosrun as its parent", next);
    }
    if args.checkpoints.restarts_anywhere() {
        let next = "leave out `--restart anywhere`; if home dies, `mosrun -R` goes on with the job";
        return refuse("only its home starts a spread job again", next);
    }
    let mut command: Vec<OsString> = vec![api::beside("migd").into(), "keep".into()];
    command.extend([
        "--folder".into(),
        (&wishes.folder).into(),
        "--mosrun".into(),
        api::beside("mosrun").into(),
    ]);
    command.extend(wishes.restarts.then(|| "--restarts".into()));
    command.extend(["--".into()].into_iter().chain(std::env::args_os().skip(1)));
    linux::stdio::close_again_at_exec();
    (FAILED, exec(&command, &[], Vec::new()).1)
}

/// Entry point of `mosrun`. Returns only if the command could not be run.
pub fn main() -> ExitCode {
    let mut args: Args = command_line::arguments::parse();
    if args.checkpoints.take_restart() {
        (args.command, args.best, args.on) = (Vec::new(), false, None);
    }
    match args.checkpoints.inspection().and_then(|shown| Ok((shown, args.checkpoints.restoration()?))) {
        Ok((Some(command), _)) => return fail(None, exec(&command, &[], Vec::new())),
        Ok((None, command)) => args.command.extend(command),
        Err(error) => return fail(None, (FAILED, error)),
    }
    if args.command.is_empty() {
        if args.home {
            let _ = Args::command().print_help();
            return ExitCode::SUCCESS;
        }
        let next = "mosrun [OPTIONS] COMMAND [ARG...]; `mosrun --help` tells more";
        let error = output::error(ErrorKind::Usage, "nothing was started", "there is no command", next);
        return output::fail("mosrun", &error);
    }
    let wishes = match args.checkpoints.wishes() {
        Ok(wishes) => wishes,
        Err(error) => return fail(None, (FAILED, error)),
    };
    if let Some(wishes) = wishes.as_ref().filter(|_| args.spread && !args.checkpoints.is_kept()) {
        return fail(None, become_keeper(&args, wishes));
    }
    if wishes.is_some() {
        checkpoints::warn_of_pipe();
    }
    let detached = match args.detach.begin() {
        Ok(Part::Job(detached)) => detached,
        Ok(Part::Parent(status)) => return status,
        Err(error) => return fail(None, (FAILED, error)),
    };
    // The job's journal is not to tell of a change in `/tmp`, so the folder is made first.
    let made = match detached.as_ref().filter(|_| !args.checkpoints.is_restore()).map(Detached::make_scratch)
    {
        Some(Err(error)) => return fail(detached, (FAILED, error)),
        made => made.and_then(Result::ok).flatten(),
    };
    let scratch = made.map(api::jobs::scratch);
    // The connection stays open until the exec closes it: the daemon waits for that end.
    let _client = match register(&args, wishes, detached.as_ref().map(|job| job.number), made) {
        Ok(client) => client,
        Err(error) if args.fallback && matches!(error.kind, ErrorKind::Failed | ErrorKind::NodeDown) => {
            warn(&format!("running plainly, it will not migrate: {}: {}", error.what, error.why));
            None
        }
        Err(error) => {
            let _ = scratch.map(std::fs::remove_dir);
            return fail(detached, (FAILED, error));
        }
    };
    match &detached {
        Some(job) => job.begin_command(),
        None => linux::stdio::close_again_at_exec(),
    }
    let mut added = Vec::from_iter(scratch.map(|folder| ("TMPDIR".into(), folder.into_os_string())));
    added.extend(mpi::variables().filter(|_| args.spread));
    fail(detached, exec(&args.command, args.checkpoints.secrets(), added))
}

/// Tells the user why the command does not run. Returns the exit code.
fn fail(detached: Option<Detached>, (code, error): (u8, ApiError)) -> ExitCode {
    match detached {
        Some(job) => job.fail(code, error),
        None => output::report("mosrun", &error),
    }
    ExitCode::from(code)
}

fn warn(text: &str) {
    // Not `eprintln`, which panics if standard error is full.
    let _ = writeln!(std::io::stderr().lock(), "mosrun: {}", output::clean(text));
}

fn identity(stream: impl AsFd) -> Option<(u64, u64)> {
    fstat(stream).ok().map(|found| (found.st_dev, found.st_ino))
}

/// Makes this process a job. Returns the connection, unless the process has moved to its node already.
fn register(
    args: &Args,
    wishes: Option<Checkpointing>,
    number: Option<u64>,
    scratch: Option<u64>,
) -> Result<Option<Client>, ApiError> {
    let (name, its_scratch) = args.checkpoints.restored(args.command.last());
    let spec = JobSpec {
        name: args.job.clone().or(name),
        number,
        scratch: scratch.or(its_scratch),
        is_restore: args.checkpoints.is_restore(),
        start_on: if args.best { Some("best".into()) } else { args.on.clone() },
        any_of: args.any_of.clone(),
        locked: args.lock,
        mem_bytes: args.mem,
        cpu_bound: args.cpu_bound,
        io_bound: args.io_bound,
        spread: args.spread,
        home: args.home,
        max_downtime_ms: args.max_downtime.map(|limit| limit.as_millis() as u64),
        patience_ms: args.patience.map(|patience| patience.as_millis() as u64),
        // The command line is for lists only. The exec uses the arguments as they were typed.
        command: shortened_command(args.command.iter().map(|word| word.to_string_lossy().into_owned())),
        stderr: identity(std::io::stderr()),
        stdin_and_stdout: [identity(std::io::stdin()), identity(std::io::stdout())],
        checkpoints: wishes,
        address: args.address.map(|ip| ip.to_canonical()),
    };
    let mut client = args.socket.connect()?;
    spec.address.map(enter_own_network).transpose()?;
    if let Some(wishes) = &spec.checkpoints {
        let socket = api::client::socket_path(args.socket.socket.as_deref());
        args.checkpoints.start_escort(wishes, args.patience, &socket)?;
    }
    let Response::Registered { warning, moves_first, .. } =
        client.call(&Request::Register(Box::new(spec)))?
    else {
        return Ok(Some(client));
    };
    warning.inspect(|text| warn(text));
    if moves_first { await_move(client).map(|()| None) } else { Ok(Some(client)) }
}

/// Enters a new network namespace, which the daemon then gives the address.
fn enter_own_network(ip: IpAddr) -> Result<(), ApiError> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).map_err(|errno| {
        let (why, next) = match errno {
            Errno::EPERM => ("only root grants addresses".into(), api::jobs::ADDRESS_AS_ROOT),
            _ => {
                (format!("no network namespace can be made: {}", errno.desc()), "see user.max_net_namespaces")
            }
        };
        output::error(ErrorKind::Refused, &format!("the job cannot have the address {ip}"), &why, next)
    })
}

/// Hangs up, which has the daemon move this process, and waits for its word.
fn await_move(client: Client) -> Result<(), ApiError> {
    const LIMIT_MS: u32 = 180_000;
    let words = SigSet::from_iter([Signal::SIGUSR1, Signal::SIGUSR2]);
    let wait = || {
        let usual = words.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        let signals = SignalFd::with_flags(&words, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        drop(client);
        let limit = PollTimeout::try_from(LIMIT_MS).unwrap_or(PollTimeout::MAX);
        while poll(&mut [PollFd::new(signals.as_fd(), PollFlags::POLLIN)], limit) == Err(Errno::EINTR) {}
        let word = signals.read_signal()?.ok_or(Errno::ETIMEDOUT)?;
        usual.thread_set_mask().map(|()| word.ssi_signo == Signal::SIGUSR1 as u32)
    };
    match wait() {
        Ok(true) => Ok(()),
        // The daemon has said why.
        Ok(false) => std::process::exit(FAILED.into()),
        Err(errno) => {
            let why = format!("the daemon has not moved the job to its node: {}", errno.desc());
            Err(output::error(ErrorKind::Refused, "nothing was started", &why, "see `mosctl status`"))
        }
    }
}

/// Runs the command in place of this program, without the variables `secrets` and with those `added`. Returns an exit code and
/// the reason if that fails.
fn exec(command: &[OsString], secrets: &[&str], added: Vec<(OsString, OsString)>) -> (u8, ApiError) {
    let words: Result<Vec<CString>, _> = command.iter().map(|word| CString::new(word.as_bytes())).collect();
    let (Some(name), Ok(words)) = (command.first(), words) else {
        return (
            FAILED,
            output::error(ErrorKind::Usage, "nothing was started", "an argument contains a NUL byte", ""),
        );
    };
    linux::sigpipe::restore();
    let Err(errno) = if name.is_empty() {
        // execvp(3) would take an empty name for the current directory.
        Err(Errno::ENOENT)
    } else if secrets.is_empty() && added.is_empty() {
        nix::unistd::execvp(&words[0], &words)
    } else {
        let is_dropped = |name: &OsString| {
            secrets.iter().any(|one| name == one) || added.iter().any(|(one, _)| name == one)
        };
        let kept = std::env::vars_os().filter(|(name, _)| !is_dropped(name)).chain(added.iter().cloned());
        let kept =
            kept.flat_map(|(name, value)| CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()));
        nix::unistd::execvpe(&words[0], &words, &kept.collect::<Vec<_>>())
    };
    // A message to a closed pipe must not change the exit code.
    linux::sigpipe::ignore();
    let (code, next) = match errno {
        Errno::ENOENT => (NOT_FOUND, "check its name, and PATH"),
        Errno::EACCES => (NOT_EXECUTABLE, "check its permissions: `chmod +x`"),
        _ => (NOT_EXECUTABLE, "run it without mosrun to see whether it is mosrun's doing"),
    };
    let what = format!("cannot run {}", name.to_string_lossy());
    (code, output::error(ErrorKind::Failed, &what, errno.desc(), next))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Result<Args, clap::Error> {
        Args::try_parse_from(line.split(' '))
    }

    #[test]
    fn options_end_where_the_command_begins() {
        let args = words("mosrun -b -m 2G -J x grep -h -- --json -L").expect("parses");
        assert!(args.best && !args.home && !args.lock);
        assert_eq!((args.mem, args.job.as_deref()), (Some(2 << 30), Some("x")));
        assert_eq!(args.command, ["grep", "-h", "--", "--json", "-L"]);
        let args = words("mosrun -- -odd -h").expect("parses");
        assert_eq!(args.command, ["-odd", "-h"]);
        let args = words("mosrun -hF ls").expect("parses");
        assert!(args.home && args.fallback);
        let args = words("mosrun -j n1,n2,n5-n7 -r3 ls").expect("parses");
        assert_eq!((args.any_of.len(), args.on.as_deref()), (3, Some("3")));
        assert!(words("mosrun -Ll ls").is_ok_and(|args| args.unlock && !args.lock), "the last word counts");
    }

    #[test]
    fn what_is_wrong_is_not_run() {
        for line in [
            "mosrun -x ls",
            "mosrun -h -b ls",
            "mosrun -J 12 ls",
            "mosrun --max-downtime soon ls",
            "mosrun -A 0 ls",
            "mosrun -A 1m -N 0 ls",
            "mosrun -C /x ls",
            "mosrun --restart on-node-loss ls",
            "mosrun -A 1m --restart anywhere ls",
            "mosrun -R /x ls",
            "mosrun --address node1 ls",
            "mosrun --address 10.0.0.9 -A 1m ls",
            "mosrun --address 10.0.0.9 --spread ls",
            "mosrun -o out ls",
            "mosrun --detach -F ls",
        ] {
            assert!(words(line).is_err(), "{line}");
        }
    }
}
