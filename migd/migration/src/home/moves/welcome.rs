//! The beginning of a stay: the view of the files, the link, and the first message to the host.

use crate::error::MoveError;
use crate::home::Home;
use crate::job::host_link::HostLink;
use crate::job::{Event, Place, notice};
use crate::preflight;
use crate::resources::terminal::home;
use homefs::HomeView;
use machine::process;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use wire::control::TargetNode;
use wire::sandbox::Setup;
use wire::session::Welcome;

/// Connects to the host, and tells it who comes.
pub fn prepare_out(home: &mut Home, node: &TargetNode, keeps: bool) -> Result<HostLink, MoveError> {
    let view = make_view(home)?;
    view.keep_tmpfs_at_home(node.limits.has_memory());
    let terminal = home::open_terminal(&home.job, &view);
    home.resources.terminal.handle = terminal.as_ref().map(|(_, handle)| *handle);
    home.moves.connections += 1;
    let host =
        HostLink::connect(node, home.moves.connections, &home.moves.key, &view, home.job.inbox.sender())?;
    host.welcome(welcome(home, node, terminal, keeps)?)?;
    home.reuse.begin(home.job.top.pid, &host);
    Ok(host)
}

fn make_view(home: &mut Home) -> Result<std::sync::Arc<HomeView>, MoveError> {
    let pid = home.job.top.pid;
    let root = root_of(pid).ok_or(MoveError::Ended)?;
    let failed = |what: &str, error| MoveError::Failed(format!("{what}: {error}"));
    let token: [u8; 16] = rand::random();
    let view = HomeView::of_process(pid, OwnedFd::from(root), token)
        .map_err(|error| failed("its files could not be made ready to be served", error))?;
    view.set_deputy(pid).map_err(|error| failed("its identity could not be read", error))?;
    view.set_stand_ins(home.resources.sockets.addresses.clone());
    view.set_on_lost_data(home.job.args.stderr, notice::of_lost_data(pid, home.job.args.stderr));
    let recorder = home.resources.checkpoints.standby.as_ref().and_then(|standby| standby.recorder.clone());
    recorder.into_iter().for_each(|recorder| view.journal().record_pipes(recorder));
    let closed = home.job.inbox.sender();
    view.set_on_closed(move |handle| {
        closed.push(Event::Closed(handle));
    });
    home.job.token = token;
    // Anything held for an earlier view is of no use to this one.
    home.release();
    home.job.view = Some(std::sync::Arc::clone(&view));
    Ok(view)
}

/// The first message to a host. `keeps_memory`: home retains the memory of the processes, until further notice.
pub fn welcome(
    home: &mut Home,
    node: &TargetNode,
    terminal: Option<(Vec<u8>, u64)>,
    keeps_memory: bool,
) -> Result<Welcome, MoveError> {
    let pid = home.job.first_pid();
    let pid_max = process::pid_max();
    let (root, ancestors) = preflight::relations(pid).ok_or(MoveError::Ended)?;
    let (hostname, domainname) = process::utsname();
    if !matches!(home.job.place, Place::Away(_)) {
        home.resources.processes.new_pids.release_all();
    }
    Ok(Welcome {
        home: home.job.args.name.clone(),
        pid: home.job.args.pid,
        has_own_pids: !home.job.top.numbers.is_ours(),
        uid: process::owner(pid).ok_or(MoveError::Ended)?,
        command: process::command_line(pid),
        clocks_ns: process::clocks_of_ns(pid),
        keeps_memory,
        limits: node.limits,
        folders: home.resources.folders.offer(&home.job, &home.resources.checkpoints),
        setup: Setup {
            hostname,
            domainname,
            token: home.job.token,
            terminal,
            new_pids: home.resources.processes.new_pids.first(pid_max, &home.job.top.numbers),
            pid_max: home.job.top.numbers.own_limit().unwrap_or(pid_max),
            users: home.job.top.users.clone(),
            covered: preflight::containers::covered_in_proc(pid),
            root,
            ancestors,
            ..Setup::default()
        },
    })
}

/// Opens the root directory of a process. Its first thread has none while another one executes a program.
fn root_of(pid: i32) -> Option<fs::File> {
    const MOST_LOOKS: usize = 100;
    let mut params = fs::OpenOptions::new();
    params.read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC);
    let open = |thread: i32| params.open(format!("/proc/{thread}/root")).ok();
    let of_others = || linux::proc::tids(pid).ok()?.into_iter().find_map(open);
    let mut looks = (0..MOST_LOOKS).take_while(|&look| look == 0 || checkpoint::tracee::goes_on(pid));
    looks.find_map(|_| open(pid).or_else(of_others))
}
