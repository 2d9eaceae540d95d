//! Starts the ranks of a step within a run, and carries their input and output.

use super::Launcher;
use super::place::{Place, own_variables, threads_variable};
use super::spawn::{Child, Plan, Stream};
use super::step_link::StepLink;
use crate::link::{CpuQuota, Part};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use queue_api::step::{FromRanks, Step, ToRanks};
use queue_api::{Program, Share, Text};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

/// The most bytes of one read, and the most such pieces that wait for a slow reader.
const PIECE: usize = 64 << 10;
const PIECES: usize = 16;
/// The most ranks that run in one run on one node.
const MOST_RANKS: usize = 4096;

/// The launcher's end of a pipe or a terminal must not block.
fn unblocked(fd: impl Into<OwnedFd>) -> io::Result<OwnedFd> {
    let fd = fd.into();
    fcntl(&fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(fd)
}

/// Passes on what can be read until the end, or until nothing more is there when `over` has come.
async fn pass_on(
    mut from: Receiver,
    over: impl Future,
    to: &mpsc::Sender<FromRanks>,
    frame: impl Fn(Text) -> FromRanks,
) {
    let (mut buffer, mut over) = (vec![0; PIECE], std::pin::pin!(over));
    let send = async |bytes: &[u8]| drop(to.send(frame(Text(bytes.to_vec()))).await);
    loop {
        tokio::select! {
            read = from.read(&mut buffer) => match read {
                Ok(length @ 1..) => send(&buffer[..length]).await,
                _ => return,
            },
            _ = &mut over => break,
        }
    }
    // A pipe holds 1 MiB at most. A descendant that the rank has left may write for ever.
    for _ in 0..4 * PIECES {
        let Ok(length @ 1..) = nix::unistd::read(&from, &mut buffer) else { return };
        send(&buffer[..length]).await;
    }
}

/// A rank that was started.
struct Rank {
    child: Child,
    input: Sender,
    output: Receiver,
    /// Absent: it has a terminal.
    errors: Option<Receiver>,
}

fn resize(terminal: &impl AsFd, (rows, columns): (u16, u16)) {
    let mut window = [0; 8];
    window[..4].copy_from_slice([rows, columns].map(u16::to_ne_bytes).as_flattened());
    let _ = linux::pty::set_window(terminal.as_fd(), &window);
}

impl Rank {
    fn start(place: &Place, step: &Step, variables: &[&[Text]], waits_for_move: bool) -> io::Result<Rank> {
        let (streams, input, output, errors) = match step.terminal {
            Some(size) => {
                let master = nix::pty::posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)?;
                nix::pty::unlockpt(&master)?;
                resize(&master, size);
                let terminal =
                    linux::pty::peer(master.as_fd(), libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC)?;
                let master = unblocked(master)?;
                ([terminal.try_clone()?, terminal.try_clone()?, terminal], master.try_clone()?, master, None)
            }
            None => {
                let ((stdin, input), (output, stdout), (errors, stderr)) =
                    (io::pipe()?, io::pipe()?, io::pipe()?);
                let theirs: [OwnedFd; 3] = [stdin.into(), stdout.into(), stderr.into()];
                (theirs, unblocked(input)?, unblocked(output)?, Some(unblocked(errors)?))
            }
        };
        let plan = Plan {
            group: Some(&place.group),
            tag: Some(place.tag),
            variables: variables.iter().copied().flatten().collect(),
            waits_for_move,
            umask: step.umask,
            streams: streams.map(Stream::Open),
            has_terminal: step.terminal.is_some(),
            ..Plan::of(&place.work.owner, step.command.iter().map(Text::os), step.folder.path())
        };
        let (input, output) =
            (Sender::from_owned_fd_unchecked(input)?, Receiver::from_owned_fd_unchecked(output)?);
        let errors = errors.map(Receiver::from_owned_fd_unchecked).transpose()?;
        Ok(Rank { child: plan.spawn()?, input, output, errors })
    }
}

/// Sends a rank's output, and then its end.
async fn follow(
    place: Rc<Place>,
    number: u32,
    mut child: Child,
    [output, errors]: [Option<Receiver>; 2],
    to: mpsc::Sender<FromRanks>,
) {
    let (tell, told) = tokio::sync::watch::channel(false);
    let carry = async |from: Option<Receiver>, frame: fn(u32, Text) -> FromRanks| {
        let (mut told, Some(from)) = (told.clone(), from) else { return };
        pass_on(from, told.changed(), &to, |bytes| frame(number, bytes)).await;
    };
    let ending = async {
        let end = child.wait().await;
        place.steps.leaders.borrow_mut().remove(&child.pid);
        place.steps.last_exit.set(Some(end.exit));
        tell.send_replace(true);
        end
    };
    let (end, (), ()) =
        tokio::join!(ending, carry(output, FromRanks::Output), carry(errors, FromRanks::Errors));
    if let Some(why) = end.failure {
        let _ = to.send(FromRanks::Errors(number, format!("mosq: {why}\n").into())).await;
    }
    let _ = to.send(FromRanks::Ended(number, end.exit)).await;
}

/// Starts the ranks of a step, and a task that serves them.
pub fn start(place: &Rc<Place>, part: &Part, launcher: &Rc<Launcher>, step: Step, link: StepLink) {
    let serial = part.serial;
    let (place, launcher, placement) = (Rc::clone(place), Rc::clone(launcher), &part.placement);
    let is_ours = |(at, share): &(usize, &Share)| {
        share.node == step.node && (!placement.is_shared || *at == part.share)
    };
    let mut ranks = BTreeMap::new();
    let mut quota = CpuQuota { task: placement.number, cpus: 0 };
    let started = match placement.shares.iter().enumerate().find(is_ours) {
        None => Err(format!("the job has no share of {}", step.node)),
        Some(_) if step.ranks.len() + place.steps.leaders.borrow().len() > MOST_RANKS => {
            Err(format!("a job runs {MOST_RANKS} ranks on a node at most"))
        }
        Some((_, share)) => {
            quota.cpus = share.cpus;
            let threads = [threads_variable(share)];
            let own = own_variables(&place.scratch, share);
            let unique: BTreeMap<_, _> =
                step.ranks.iter().map(|(number, variables)| (*number, variables)).collect();
            unique.into_iter().try_for_each(|(number, variables)| {
                let gpus = place.gpu_variables(&launcher, share, step.gpus.get(&number).map(Vec::as_slice));
                let rank = Rank::start(
                    &place,
                    &step,
                    &[&threads, &step.environment, variables, &own, &gpus],
                    step.node != launcher.node,
                );
                let rank = rank.map_err(|error| error.to_string())?;
                place.steps.leaders.borrow_mut().insert(rank.child.pid);
                ranks.insert(number, rank);
                Ok(())
            })
        }
    };
    spawn_local(async move {
        let mut started = started;
        for rank in ranks.values().filter(|_| step.node != launcher.node) {
            if started.is_ok() {
                started = launcher.move_and_release(&rank.child, &step.node, quota).await;
            }
        }
        let pids: Vec<i32> = ranks.values().map(|rank| rank.child.pid).collect();
        let (to, outgoing) = mpsc::channel(PIECES);
        if let Err(why) = started {
            let _ = to.try_send(FromRanks::Refused(why));
            place.steps.signal(&pids, libc::SIGKILL);
        }
        // The command of a batch job's step ends with that job. Nothing else would end the ranks of one in the foreground.
        let is_in_foreground = place.work.launch.program == Program::Allocation;
        let is_awaited = || !is_in_foreground && launcher.is_running(serial);
        link.serve(outgoing, attend(&place, ranks, &to), is_awaited).await;
        place.steps.signal(&pids, libc::SIGKILL);
    });
}

/// Starts the tasks that carry the ranks' streams. Returns the handler of their command's messages.
fn attend(
    place: &Rc<Place>,
    ranks: BTreeMap<u32, Rank>,
    to: &mpsc::Sender<FromRanks>,
) -> impl FnMut(ToRanks) {
    let (mut inputs, mut terminals, mut pids) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (number, Rank { child, mut input, output, errors }) in ranks {
        let ((pieces, mut to_write), taken) = (mpsc::channel::<Text>(1), to.clone());
        terminals.extend(errors.is_none().then(|| input.as_fd().try_clone_to_owned().ok()).flatten());
        inputs.insert(number, pieces);
        pids.push(child.pid);
        spawn_local(follow(Rc::clone(place), number, child, [Some(output), errors], to.clone()));
        spawn_local(async move {
            while let Some(piece) = to_write.recv().await {
                // A rank need not read its input.
                let _ = input.write_all(&piece.0).await;
                let _ = taken.send(FromRanks::Taken(number)).await;
            }
        });
    }
    move |message| match message {
        ToRanks::Input(number, piece) => drop(inputs.get(&number).map(|input| input.try_send(piece))),
        ToRanks::InputEnds(number) => drop(inputs.remove(&number)),
        ToRanks::Signal(signal) => place.steps.signal(&pids, signal),
        ToRanks::Resize(rows, columns) => {
            terminals.iter().for_each(|terminal| resize(terminal, (rows, columns)))
        }
    }
}
