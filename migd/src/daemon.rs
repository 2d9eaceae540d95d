//! The daemon's start and stop.

use crate::api::{page, server, settings, traffic};
use crate::balancer::{clearing, driver, eviction};
use crate::checkpoints::{self, takeover};
use crate::cluster::{load_gossip, membership, peers, seeds};
use crate::events::hook;
use crate::guests::admission::user_numbers;
use crate::guests::{host_shepherds, priority};
use crate::jobs::{lookup, registry};
use crate::moves::{home_shepherds, rescue, retreats};
use crate::node::{processes, service_manager, switches};
use crate::start::binding;
use crate::{Daemon, ReadSettings, State, batch, port, rehoming, sampler, services, shepherds, shutdown};
use anyhow::Context;
use api::advice::advised;
use api::client::LOCK_FILE;
use cluster_key::ClusterKey;
use migration::record;
use nix::fcntl::{Flock, FlockArg};
use parking_lot::Mutex;
use setup::config::{Config, Settings};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc, oneshot};

/// Packets of the membership protocol that may wait to be taken in.
const MEMBERSHIP_QUEUE: usize = 1024;
/// How long a shutdown waits for jobs to get other homes.
const EVACUATION_LIMIT: Duration = Duration::from_mins(10);

/// `migd` without a subcommand: runs the daemon until SIGTERM or SIGINT. Flags override the file, which is read again at SIGHUP.
///
/// # Errors
/// A setting that cannot be used, with its line, or any other reason why the daemon cannot start.
pub fn main(flags: Settings, file: Option<PathBuf>) -> anyhow::Result<()> {
    let read = move || {
        let settings = Settings::from_file(file.as_deref())?;
        if settings.close_file(file.as_deref())? {
            tracing::warn!(
                "others could read the database's password in the settings file, which is closed now; change it"
            );
        }
        anyhow::Ok(flags.clone().over(settings).resolve()?)
    };
    let config = read()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(16)
        // One of these can get a PID that was chosen for a job, which then waits for its end.
        .thread_keep_alive(Duration::from_millis(200))
        .enable_all()
        .build()
        .context("no runtime for the daemon")?;
    runtime.block_on(serve(config, Box::new(read)))
}

async fn serve(config: Config, read_settings: ReadSettings) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // The package's removal and `mosctl cluster leave` send this, and then SIGTERM.
    let mut retire = signal(SignalKind::user_defined2())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    make_folder(&config.state_dir, 0o700)?;
    make_folder(&config.run_dir, 0o755)?;
    make_folder(&shepherds::folder(&config), 0o700)?;
    let _lock = single_instance(&config.run_dir)?;
    if let Some(group) = &config.guest_group {
        priority::make_group(group)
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
    let api = server::bind(&config.socket)?;
    let (membership, inputs) = mpsc::channel(MEMBERSHIP_QUEUE);
    let start_number = membership::start_number(&config.state_dir);
    let orders = switches::Orders::load(&config.state_dir);
    let state = State::new(&config, address, start_number, &orders).map_err(anyhow::Error::msg)?;
    let troubles = Arc::clone(state.members.troubles());
    let daemon = Arc::new(Daemon {
        peers: Arc::new(peers::Peers::new(key.client_config()?, &config.name, address, troubles)),
        config,
        address,
        units: processes::Units::find(),
        read_settings,
        state: Mutex::new(state),
        orders: Mutex::new(orders),
        membership,
        policy_now: Notify::new(),
        load_now: Notify::new(),
        users: Default::default(),
        user_numbers: Default::default(),
        yielding: Default::default(),
        lineage: Default::default(),
        registry: Default::default(),
        watcher: Default::default(),
        takeovers: Default::default(),
        relayed: Default::default(),
        api: Default::default(),
        queue: OnceLock::new(),
    });
    hook::start(&daemon)?;
    page::start(&daemon).await?;
    priority::apply(&daemon).await?;
    daemon.lineage.prepare()?;
    rehoming::rescue::settle_all(&daemon.config).await;
    registry::restore(&daemon);
    sampler::start(&daemon)?;
    find_shepherds(&daemon);
    batch::start(&daemon, &key.derive("the queue's database")?)?;
    traffic::start(&daemon)?;
    services::start(&daemon);
    tokio::spawn(port::run(Arc::clone(&daemon), listener, key.server_config()?.into(), key.welcome()?));
    tokio::spawn(membership::run(Arc::clone(&daemon), start_number, inputs));
    tokio::spawn(seeds::run(Arc::clone(&daemon)));
    tokio::spawn(load_gossip::run(Arc::clone(&daemon)));
    tokio::spawn(driver::run(Arc::clone(&daemon)));
    tokio::spawn(checkpoints::run(Arc::clone(&daemon)));
    tokio::spawn(crate::addresses::run(Arc::clone(&daemon)));
    tokio::spawn(binding::watch(Arc::clone(&daemon)));
    tokio::spawn(eviction::keep_to_limit(Arc::clone(&daemon)));
    tokio::spawn(shutdown::run(Arc::clone(&daemon)));
    tokio::spawn(takeover::run(Arc::clone(&daemon)));
    tokio::spawn(registry::run(Arc::clone(&daemon)));
    tokio::spawn(retreats::watch_confinement(Arc::clone(&daemon)));
    tokio::spawn(user_numbers::watch(Arc::clone(&daemon)));
    tokio::spawn(priority::run(Arc::clone(&daemon)));
    tokio::spawn(server::run(Arc::clone(&daemon), api));
    tokio::spawn(service_manager::feed_watchdog(Arc::clone(&daemon)));
    service_manager::tell("READY=1");
    tracing::info!(node = daemon.config.name, %address, version = env!("CARGO_PKG_VERSION"), "started");
    let is_for_good = loop {
        tokio::select! {
            biased;
            _ = retire.recv() => break true,
            _ = terminate.recv() => break false,
            _ = interrupt.recv() => break false,
            // The outcome is in the log, and in `mosctl status`.
            _ = hang_up.recv() => drop(settings::reload(&daemon).await),
        }
    };
    stop(&daemon, is_for_good).await;
    Ok(())
}

/// Connects to every shepherd that an earlier daemon has left.
fn find_shepherds(daemon: &Arc<Daemon>) {
    for (pid, why) in record::take_lost(&daemon.config.run_dir) {
        rescue::note_lost(&mut daemon.lock(), pid, &why);
    }
    for (name, path) in shepherds::left_behind(&daemon.config) {
        let daemon = Arc::clone(daemon);
        tokio::spawn(async move {
            let stream = shepherds::reconnect(&name, &path).await;
            if let Some(pid) = name.strip_prefix("home-").and_then(|pid| pid.parse().ok()) {
                lookup::remember(&daemon, pid);
                match stream {
                    Some(stream) => home_shepherds::attach_home(&daemon, pid, stream),
                    None => rescue::rescue(daemon, pid).await,
                }
            } else if let (Some(token), Some(stream)) = (name.strip_prefix("host-"), stream) {
                host_shepherds::serve_again(&daemon, token, stream).await;
            }
        });
    }
}

/// Evacuates a machine that shuts down, or whose daemon stops for good. Brings processes home and sends guests home as far as time
/// allows, takes last checkpoints, and leaves the cluster.
async fn stop(daemon: &Arc<Daemon>, is_for_good: bool) {
    services::floating::give_up(daemon).await;
    if !daemon.config.shared.is_empty() && (is_for_good || shutdown::is_under_way().await) {
        tracing::info!("this node goes out of service: jobs get other homes");
        service_manager::tell(&format!(
            "STOPPING=1\nEXTEND_TIMEOUT_USEC={}",
            (2 * EVACUATION_LIMIT).as_micros()
        ));
        if tokio::time::timeout(EVACUATION_LIMIT, rehoming::before_shutdown(daemon)).await.is_err() {
            tracing::warn!("not all jobs have got other homes in time");
        }
    }
    let limit = clearing::time_to_stop(daemon);
    tracing::info!(?limit, "stopping");
    daemon.takeovers.set_shutting_down(true);
    // Moves and checkpoints each have that time.
    service_manager::tell(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={}", (3 * limit).as_micros()));
    if tokio::time::timeout(limit, clearing::clear(daemon, limit)).await.is_err() {
        tracing::warn!("not everything was brought home in time; the rest goes on under its shepherds");
    }
    if tokio::time::timeout(limit, checkpoints::take_all(daemon)).await.is_err() {
        tracing::warn!("not all checkpoints were written in time; their shepherds go on with them");
    }
    registry::save_last(daemon);
    if is_for_good {
        services::proxy::retire(daemon).await;
    }
    services::leases::stop(daemon).await;
    let (done, told) = oneshot::channel();
    if daemon.membership.try_send(membership::Input::Leave(done)).is_ok() {
        let _ = tokio::time::timeout(Duration::from_secs(1), told).await;
        // The links empty their queues in the background.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let _ = fs::remove_file(&daemon.config.socket);
    let _ = fs::remove_file(queue_api::client::socket_beside(&daemon.config.socket));
    let _ = fs::remove_file(api::traffic::socket_beside(&daemon.config.socket));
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
