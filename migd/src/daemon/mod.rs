//! The node daemon: membership, load, the API, the shepherds it starts, and the driver of the policy.
//!
//! A handful of tasks share one [`Daemon`]. Their common knowledge is in one [`State`] behind one lock, which is held
//! for short moments and never across an await:
//!
//! | task | does |
//! |---|---|
//! | `listener` | the TCP port: peers, sessions and new nodes |
//! | `peers` | connections to the other daemons |
//! | `membership` | knows the members of the cluster |
//! | `seeds` | looks up seeds that are host names |
//! | `sampler` (a thread) | looks at `/proc` every second: load and jobs |
//! | `load_gossip` | tells our load, and hears of the others' |
//! | `api_server`, `verbs` | the tools' socket |
//! | `moves`, `shepherds` | migrations, and the processes that carry them out |
//! | `checkpoints` | keeps a shepherd with each job that has checkpoints |
//! | `batch` | the batch queue's socket, and what the queue needs of this node |
//! | `policy` | asks `loadsched` what to do, and does it |
//! | `page`, `hook` (a thread) | the web page with the metrics, and the administrator's program for events |
//!
//! No page of any process passes through the daemon, and a restart costs no job.

mod accounts;
mod admission;
mod answers;
mod api_server;
mod batch;
mod binding;
mod checkpoints;
mod cluster_view;
mod doctor;
mod events;
mod eviction;
mod figures;
mod guest_priority;
mod history;
mod hook;
mod jobs;
mod joining;
mod lineage;
mod listener;
mod load_gossip;
mod membership;
mod moves;
mod names;
mod page;
mod peers;
mod policy;
mod processes;
mod protocol;
mod registry;
mod relay;
mod rescue;
mod sampler;
mod seeds;
mod service_manager;
mod settings;
mod shepherds;
mod shutdown;
mod signals;
mod spreading;
mod starting;
mod state;
mod switches;
mod troubles;
mod verbs;
mod views;
mod watcher;
mod wills;

pub use processes::SHEPHERD;

use anyhow::Context;
use api::advice::advised;
use api::client::LOCK_FILE;
use cluster_key::ClusterKey;
use nix::fcntl::{Flock, FlockArg};
use parking_lot::{Mutex, MutexGuard};
use setup::config::{Config, Settings};
use state::State;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc, oneshot};

/// Packets of the membership protocol that may wait to be taken in.
const MEMBERSHIP_QUEUE: usize = 1024;

/// The state and the connections that all tasks share.
pub struct Daemon {
    config: Config,
    /// The address under which the other daemons dial us.
    address: SocketAddr,
    state: Mutex<State>,
    peers: Arc<peers::Peers>,
    membership: mpsc::Sender<membership::Input>,
    units: processes::Units,
    /// Wakes the policy before its time: something has arrived, ended or been asked for.
    policy_now: Notify,
    /// Wakes the load gossip before its time: our load has to be told at once.
    load_now: Notify,
    /// Wakes the saving of jobs: what is remembered of them has changed.
    save_now: Notify,
    /// The mechanism by which guests yield, once that was wanted.
    yielding: guest_priority::Yielding,
    /// The number of this start: larger than that of any earlier one.
    birth: u64,
    /// The administrator's orders, as they are on disk.
    orders: Mutex<switches::Orders>,
    lineage: lineage::Lineage,
    /// A task is looking up the names of users.
    is_naming: AtomicBool,
    /// A task places the programs of jobs that are to be spread.
    is_spreading: AtomicBool,
    /// Held while the shepherd of a job with checkpoints starts, which a move may want at the same time.
    starts_shepherd: tokio::sync::Mutex<()>,
    /// The watcher of jobs with checkpoints, by a descriptor that becomes readable at its end.
    watcher: tokio::sync::Mutex<Option<std::os::fd::OwnedFd>>,
    troubles: Arc<troubles::Troubles>,
    registry: registry::Registry,
    relays: relay::Relays,
    accounts: admission::accounts::Accounts,
    wills: wills::Wills,
    views: cluster_view::Views,
    /// The batch queue's part of this daemon.
    queue: OnceLock<Arc<queue::Gateway>>,
    /// The web page, if it is served.
    site: OnceLock<web::Site>,
    /// Reads flags and file again.
    read_settings: ReadSettings,
}

type ReadSettings = Box<dyn Fn() -> anyhow::Result<Config> + Send + Sync>;

impl Daemon {
    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic while the lock was held has left no half-done change that the next holder could not bear.
        self.state.lock()
    }
}

/// Runs the daemon until SIGTERM or SIGINT. `reload` reads the settings again at SIGHUP.
pub fn run(
    config: Config,
    reload: impl Fn() -> anyhow::Result<Config> + Send + Sync + 'static,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(16)
        .enable_all()
        .build()
        .context("no runtime for the daemon")?;
    runtime.block_on(serve(config, Box::new(reload)))
}

async fn serve(config: Config, read_settings: ReadSettings) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    make_folder(&config.state_dir, 0o700)?;
    make_folder(&config.run_dir, 0o755)?;
    make_folder(&shepherds::folder(&config), 0o700)?;
    let _lock = single_instance(&config.run_dir)?;
    if let Some(group) = &config.guest_group {
        guest_priority::make_group(group)
            .with_context(|| format!("guest_group: {} cannot hold guests", group.display()))?;
    }
    let key = ClusterKey::load(&config.key)?;
    let listener = tokio::net::TcpListener::bind(config.listen).await.map_err(|error| {
        let (why, next) = match error.kind() {
            io::ErrorKind::AddrInUse => (
                "another program does, perhaps another migd".into(),
                "stop it, or name another port with `listen`",
            ),
            io::ErrorKind::AddrNotAvailable => {
                ("this machine has no such address, or not yet".into(), "compare `listen` with `ip address`")
            }
            _ => (error.to_string(), "see `listen` in the settings"),
        };
        advised(format!("cannot listen on {}: {why}", config.listen), next)
    })?;
    let port = listener.local_addr()?.port();
    let address = config.own_address(port);
    let api = api_server::bind(&config.socket)?;
    let (membership, inputs) = mpsc::channel(MEMBERSHIP_QUEUE);
    let birth = membership::birth(&config.state_dir);
    let orders = switches::Orders::load(&config.state_dir);
    let state = State::new(&config, address, birth, &orders).map_err(anyhow::Error::msg)?;
    let troubles = Arc::clone(&state.troubles);
    let daemon = Arc::new(Daemon {
        peers: Arc::new(peers::Peers::new(
            key.client_config()?,
            &config.name,
            address,
            Arc::clone(&troubles),
        )),
        state: Mutex::new(state),
        address,
        membership,
        units: processes::Units::find(),
        policy_now: Notify::new(),
        load_now: Notify::new(),
        save_now: Notify::new(),
        yielding: guest_priority::Yielding::default(),
        birth,
        orders: Mutex::new(orders),
        lineage: lineage::Lineage::default(),
        is_naming: AtomicBool::new(false),
        is_spreading: AtomicBool::new(false),
        starts_shepherd: tokio::sync::Mutex::default(),
        watcher: tokio::sync::Mutex::default(),
        troubles,
        registry: registry::Registry::default(),
        relays: relay::Relays::default(),
        accounts: Default::default(),
        wills: wills::Wills::default(),
        views: cluster_view::Views::default(),
        queue: OnceLock::new(),
        site: OnceLock::new(),
        read_settings,
        config,
    });
    hook::start(&daemon)?;
    page::start(&daemon).await?;
    guest_priority::apply(&daemon).await?;
    daemon.prepare_lineage()?;
    registry::restore(&daemon);
    sampler::start(&daemon)?;
    shepherds::find_again(&daemon);
    batch::start(&daemon)?;
    tokio::spawn(listener::run(Arc::clone(&daemon), listener, key.server_config()?.into(), key.welcome()?));
    tokio::spawn(membership::run(Arc::clone(&daemon), inputs));
    tokio::spawn(seeds::run(Arc::clone(&daemon)));
    tokio::spawn(load_gossip::run(Arc::clone(&daemon)));
    tokio::spawn(policy::run(Arc::clone(&daemon)));
    tokio::spawn(checkpoints::run(Arc::clone(&daemon)));
    tokio::spawn(binding::watch(Arc::clone(&daemon)));
    tokio::spawn(eviction::keep_to_limit(Arc::clone(&daemon)));
    tokio::spawn(shutdown::run(Arc::clone(&daemon)));
    tokio::spawn(wills::run(Arc::clone(&daemon)));
    tokio::spawn(registry::run(Arc::clone(&daemon)));
    tokio::spawn(moves::watch_confinement(Arc::clone(&daemon)));
    tokio::spawn(admission::accounts::watch(Arc::clone(&daemon)));
    tokio::spawn(guest_priority::run(Arc::clone(&daemon)));
    tokio::spawn(api_server::run(Arc::clone(&daemon), api));
    tokio::spawn(service_manager::feed_watchdog(Arc::clone(&daemon)));
    service_manager::tell("READY=1");
    tracing::info!(node = daemon.config.name, %address, version = env!("CARGO_PKG_VERSION"), "started");
    loop {
        tokio::select! {
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            // The outcome is in the log, and in `mosctl status`.
            _ = hang_up.recv() => drop(settings::reload(&daemon).await),
        }
    }
    stop(&daemon).await;
    Ok(())
}

/// Brings processes home and sends guests home as far as time allows, takes last checkpoints, and leaves the cluster.
async fn stop(daemon: &Arc<Daemon>) {
    let limit = switches::time_to_stop(daemon);
    tracing::info!(?limit, "stopping");
    daemon.wills.are_final.store(true, std::sync::atomic::Ordering::Release);
    // Moves and checkpoints each have that time.
    service_manager::tell(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={}", (3 * limit).as_micros()));
    if tokio::time::timeout(limit, switches::clear(daemon, limit)).await.is_err() {
        tracing::warn!("not everything was brought home in time; the rest goes on under its shepherds");
    }
    if tokio::time::timeout(limit, checkpoints::take_all(daemon)).await.is_err() {
        tracing::warn!("not all checkpoints were written in time; their shepherds go on with them");
    }
    registry::save_last(daemon);
    let (done, told) = oneshot::channel();
    if daemon.membership.try_send(membership::Input::Leave(done)).is_ok() {
        let _ = tokio::time::timeout(Duration::from_secs(1), told).await;
        // The links empty their queues in the background.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let _ = fs::remove_file(&daemon.config.socket);
    let _ = fs::remove_file(queue_api::client::socket_beside(&daemon.config.socket));
}

fn make_folder(path: &Path, mode: u32) -> anyhow::Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    made.and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(mode))).map_err(|error| {
        let why = format!("cannot use the folder {}: {error}", path.display());
        advised(why, "run migd as root, or name other folders with --state-dir and --run-dir").into()
    })
}

fn single_instance(run_dir: &Path) -> anyhow::Result<Flock<File>> {
    let path = run_dir.join(LOCK_FILE);
    let file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| {
        let why = format!("{} is locked ({errno}): another migd uses this folder", path.display());
        advised(why, "stop it first (`systemctl stop migd`), or name another folder with --run-dir").into()
    })
}

/// `migd` without a subcommand: settings from flags over the file, then the daemon.
///
/// # Errors
/// A setting that cannot be used, with its line, or any other reason why the daemon cannot start.
pub fn main(flags: Settings, file: Option<std::path::PathBuf>) -> anyhow::Result<()> {
    let read = move || -> anyhow::Result<Config> {
        let below = Settings::from_file(file.as_deref())?;
        Ok(flags.clone().over(below).resolve()?)
    };
    run(read()?, read)
}
