//! The daemon's settings: flags override the file, which overrides the defaults.

mod address;
mod file;
mod forget;
mod queue;
mod ranges;
mod web;

pub use forget::forget_member;
pub use queue::{NamedQueue, QueueSettings, Quota};
pub use web::Web;

use api::DEFAULT_SOCKET;
use api::{files, shortened};
use cluster_key::DEFAULT_KEY;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The settings file, unless another one is named.
pub const DEFAULT_CONFIG: &str = "/etc/migd/migd.toml";
/// The state directory, unless another one is named.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/migd";
/// The daemon's port.
pub const DEFAULT_PORT: u16 = 7700;
/// The file in the state directory with the seeds that `mosctl cluster join` recorded, one a line.
const SEEDS_FILE: &str = "seeds";
/// The file in the state directory with the members that the daemon has seen up.
pub const MEMBERS_FILE: &str = "members.json";
const MAX_NAME: usize = 64;
const NAME_WANTED: &str =
    "a node name: letters, digits, `-`, `_` and `.`, not only digits, not home/best/here";
const MAX_DEADLINE_SECS: u64 = 86_400;
/// Speeds that a node may claim.
pub const SPEEDS: std::ops::RangeInclusive<u32> = 1..=10_000_000;
const MAX_SEEDS: usize = 1024;

/// What flags and file may set; what is absent has its default.
#[derive(Debug, Clone, Default, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// This node's name (default: the host name)
    #[arg(long)]
    pub name: Option<String>,
    /// Address and port to listen on (default 0.0.0.0:7700)
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// Address under which the other nodes reach this one (default: found out)
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// A member of the cluster to join; repeatable
    #[arg(long, value_name = "ADDR")]
    pub join: Vec<String>,
    /// The API's Unix socket
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Where members, history and the measured speed are kept
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Where sockets of shepherds lie
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
    /// The cluster key
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// CPUs this node has to offer; a share of one counts as that share (default: found out)
    #[arg(long, value_name = "N")]
    pub cpus: Option<f64>,
    /// Memory this node has to offer, as 512M or 4G (default: found out)
    #[arg(long, value_name = "SIZE")]
    #[serde(deserialize_with = "as_text")]
    pub mem: Option<String>,
    /// This node's speed, 10000 is the standard node (default: measured once)
    #[arg(long, value_name = "N")]
    pub speed: Option<u32>,
    /// Folder of the control group whose limits of CPU time hold for guests; made if missing (default:
    /// the daemon's own)
    #[arg(long, value_name = "DIR")]
    pub guest_group: Option<PathBuf>,
    /// Whether the balancer moves processes by itself (default true)
    #[arg(long, value_name = "BOOL", value_parser = on_or_off)]
    #[serde(deserialize_with = "as_switch")]
    pub balance: Option<bool>,
    /// Whether processes of one job may talk from host to host without encryption (default false)
    #[arg(long, value_name = "BOOL", value_parser = on_or_off)]
    #[serde(deserialize_with = "as_switch")]
    pub trusted_network: Option<bool>,
    /// At SIGTERM, how long to try to bring processes home, seconds (default: what their size needs)
    #[arg(long, value_name = "SECS")]
    pub stop_deadline_secs: Option<u64>,
    /// Disk space for copies of files that guests have read, as 512M or 4G; 0: none (default 2G)
    #[arg(long, value_name = "SIZE")]
    #[serde(deserialize_with = "as_text")]
    pub file_cache: Option<String>,
    /// Address of the web page and the metrics, such as 127.0.0.1:7780; any but loopback needs TLS (default: off)
    #[arg(long, value_name = "ADDR")]
    pub web: Option<String>,
    /// The web page's certificate chain, PEM
    #[arg(long, value_name = "FILE")]
    pub web_cert: Option<PathBuf>,
    /// The private key of that certificate, PEM
    #[arg(long, value_name = "FILE")]
    pub web_key: Option<PathBuf>,
    /// A file with the bearer token that Prometheus must show (default: metrics on loopback only, without one)
    #[arg(long, value_name = "FILE")]
    pub metrics_token: Option<PathBuf>,
    /// A program that is run for each event, with the event as JSON on its standard input (default: none)
    #[arg(long, value_name = "FILE")]
    pub event_hook: Option<PathBuf>,
    /// A folder that every node has mounted from one server; repeatable
    #[arg(long, value_name = "DIR")]
    pub shared: Vec<PathBuf>,
    /// Addresses that `mosrun --address` may give to jobs, as 10.0.0.192/27 or 10.0.0.200-10.0.0.220; repeatable
    #[arg(long, value_name = "RANGE")]
    pub job_addresses: Vec<String>,
    /// Name of the control group that is made for the batch queue's jobs (default mosq)
    #[arg(long, value_name = "NAME")]
    pub job_group: Option<String>,
    /// The batch queue's settings (file only)
    #[arg(skip)]
    pub queue: Option<QueueSettings>,
    /// The balancer's settings, as `mosctl policy set` takes them (file only)
    #[arg(skip)]
    pub policy: BTreeMap<String, toml::Value>,
}

/// The settings that the daemon runs with.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's name.
    pub name: String,
    /// The address of the daemon's only TCP port.
    pub listen: SocketAddr,
    /// The address under which other nodes dial this one, if the settings name it.
    pub advertise: Option<SocketAddr>,
    /// Members to join.
    pub seeds: Vec<String>,
    /// The API's Unix socket.
    pub socket: PathBuf,
    /// The directory of persistent state.
    pub state_dir: PathBuf,
    /// The directory of the shepherds' sockets.
    pub run_dir: PathBuf,
    /// The cluster key file.
    pub key: PathBuf,
    /// What the node offers.
    pub capacity: Capacity,
    /// The control group that guests run in, if not the daemon's own.
    pub guest_group: Option<PathBuf>,
    /// How long the daemon tries to bring processes home after SIGTERM, seconds; absent: what their size needs.
    pub stop_deadline_secs: Option<u64>,
    /// Direct paths between guests need no encryption.
    pub trusted_network: bool,
    /// Most bytes of the copies of guests' files in the state directory.
    pub file_cache_bytes: u64,
    /// The web page and the metrics, if they are on.
    pub web: Option<Web>,
    /// The program that is run for each event.
    pub event_hook: Option<PathBuf>,
    /// The folders that all nodes share.
    pub shared: Vec<PathBuf>,
    /// The addresses that jobs may have as their own.
    pub job_addresses: Vec<std::ops::RangeInclusive<IpAddr>>,
    /// The name of the control group of the batch queue's jobs.
    pub job_group: String,
    /// The batch queue's settings.
    pub queue: QueueSettings,
    /// The settings that `mosctl policy set` takes, as far as file and flags name them.
    pub policy: BTreeMap<String, String>,
}

/// What a node offers, as far as the settings say so. The daemon finds out the rest.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// The number of CPUs.
    pub cpus: Option<f64>,
    /// Memory, bytes.
    pub mem_bytes: Option<u64>,
    /// The speed of a CPU.
    pub speed: Option<u32>,
}

impl Config {
    /// Names of the settings in which `other` differs and that are only read at the daemon's start.
    pub fn fixed_differences(&self, other: &Config) -> Vec<&'static str> {
        let all = [
            ("name", self.name != other.name),
            ("listen", self.listen != other.listen),
            ("advertise", self.advertise != other.advertise),
            ("socket", self.socket != other.socket),
            ("state_dir", self.state_dir != other.state_dir),
            ("run_dir", self.run_dir != other.run_dir),
            ("key", self.key != other.key),
            ("cpus", self.capacity.cpus != other.capacity.cpus),
            ("mem", self.capacity.mem_bytes != other.capacity.mem_bytes),
            ("speed", self.capacity.speed != other.capacity.speed),
            ("guest_group", self.guest_group != other.guest_group),
            ("stop_deadline_secs", self.stop_deadline_secs != other.stop_deadline_secs),
            ("trusted_network", self.trusted_network != other.trusted_network),
            ("file_cache", self.file_cache_bytes != other.file_cache_bytes),
            ("web", self.web != other.web),
            ("event_hook", self.event_hook != other.event_hook),
            ("shared", self.shared != other.shared),
            ("job_addresses", self.job_addresses != other.job_addresses),
            ("job_group", self.job_group != other.job_group),
            ("queue", self.queue != other.queue),
        ];
        all.into_iter().filter_map(|(name, differs)| differs.then_some(name)).collect()
    }
}

/// The reason why there are no usable settings.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("the settings in {path} cannot be read: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// The file has a password, and cannot be closed to others.
    #[error("{path} has the database's password, and others can read it; `chmod 600` has failed: {source}")]
    Open {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// A line of the file cannot be used.
    #[error("{path}, line {line}: {what}")]
    Line {
        /// The file.
        path: PathBuf,
        /// The line's number, from 1.
        line: usize,
        /// The mistake in the line, and what was perhaps meant.
        what: String,
    },
    /// A value is not usable.
    #[error("setting `{key}`: `{value}` is not {wanted}")]
    Value {
        /// The setting.
        key: &'static str,
        /// The value it has.
        value: String,
        /// A description of usable values.
        wanted: &'static str,
    },
}

impl Settings {
    /// Reads the settings file at `path`. If `path` is absent, [`DEFAULT_CONFIG`] is read, which need not exist.
    pub fn from_file(path: Option<&Path>) -> Result<Settings, ConfigError> {
        let (is_named, path) = (path.is_some(), path.unwrap_or(Path::new(DEFAULT_CONFIG)));
        let text = match files::read_text(path, files::TYPED) {
            Ok(text) => text,
            Err(error) if !is_named && error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(source) => return Err(ConfigError::Read { path: path.into(), source }),
        };
        file::read(path, &text)
    }

    /// Closes the file from which these settings were read to all but its owner, if it has a password. Returns whether it was open.
    pub fn close_file(&self, path: Option<&Path>) -> Result<bool, ConfigError> {
        if !self.queue.as_ref().is_some_and(QueueSettings::has_password) {
            return Ok(false);
        }
        let path = path.unwrap_or(Path::new(DEFAULT_CONFIG));
        let close = || {
            let mode = fs::metadata(path)?.permissions().mode();
            if mode & 0o077 != 0 {
                fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o700))?;
            }
            Ok(mode & 0o077 != 0)
        };
        close().map_err(|source| ConfigError::Open { path: path.into(), source })
    }

    /// Checks that every setting given can be used.
    pub fn check(&self) -> Result<(), ConfigError> {
        let wrong =
            |key, value: &str, wanted| Err(ConfigError::Value { key, value: shortened(value), wanted });
        let address = "an IP address with an optional port";
        if let Some(name) = self.name.as_deref().filter(|name| !is_name(name)) {
            return wrong("name", name, NAME_WANTED);
        }
        if let Some(text) = self.listen.as_deref().filter(|text| parse_address(text).is_none()) {
            return wrong("listen", text, address);
        }
        if let Some(text) = self.advertise.as_deref() {
            match parse_address(text) {
                None => return wrong("advertise", text, address),
                Some(found) if found.ip().is_unspecified() => {
                    return wrong("advertise", text, "an address that other nodes can dial");
                }
                Some(_) => {}
            }
        }
        if let Some(text) = self.web.as_deref().filter(|text| web::address(text).is_none()) {
            return wrong("web", text, address);
        }
        if let Some(seed) = self.join.iter().find(|seed| !is_seed(seed)) {
            return wrong("join", seed, "an IP address or a host name, with an optional port");
        }
        if let Some(cpus) = self.cpus.filter(|cpus| !(*cpus > 0.0 && cpus.is_finite())) {
            return wrong("cpus", &cpus.to_string(), "above 0");
        }
        if let Some(text) = self.mem.as_deref().filter(|text| parse_size(text).is_none_or(|size| size == 0)) {
            return wrong("mem", text, "a size such as 512M or 4G");
        }
        if let Some(text) = self.file_cache.as_deref().filter(|text| parse_size(text).is_none()) {
            return wrong("file_cache", text, "a size such as 512M or 4G, or 0");
        }
        if let Some(speed) = self.speed.filter(|speed| !SPEEDS.contains(speed)) {
            return wrong("speed", &speed.to_string(), "between 1 and 10000000; the standard node has 10000");
        }
        if let Some(secs) = self.stop_deadline_secs.filter(|secs| *secs > MAX_DEADLINE_SECS) {
            return wrong("stop_deadline_secs", &secs.to_string(), "a number of seconds, 86400 at most");
        }
        if let Some(folder) = self.shared.iter().find(|folder| !folder.is_absolute()) {
            return wrong("shared", &folder.to_string_lossy(), "an absolute path");
        }
        if let Some(text) = self.job_addresses.iter().find(|text| ranges::parse(text).is_none()) {
            return wrong("job_addresses", text, ranges::WANTED);
        }
        if let Some(name) = self
            .job_group
            .as_deref()
            .filter(|name| name.is_empty() || name.contains('/') || name.starts_with('.'))
        {
            return wrong("job_group", name, "a name for a folder");
        }
        if let Some(QueueSettings { default: Some(name), named, .. }) = &self.queue
            && !named.contains_key(name)
        {
            return wrong("queue", name, "a queue with a table [queue.named.NAME]");
        }
        Ok(())
    }

    /// Combines two sets of settings: those of `below` hold where `self` says nothing. Seeds add up.
    pub fn over(mut self, below: Settings) -> Settings {
        self.join.extend(below.join);
        self.shared.extend(below.shared);
        self.job_addresses.extend(below.job_addresses);
        Settings {
            name: self.name.or(below.name),
            listen: self.listen.or(below.listen),
            advertise: self.advertise.or(below.advertise),
            join: self.join,
            socket: self.socket.or(below.socket),
            state_dir: self.state_dir.or(below.state_dir),
            run_dir: self.run_dir.or(below.run_dir),
            key: self.key.or(below.key),
            cpus: self.cpus.or(below.cpus),
            mem: self.mem.or(below.mem),
            speed: self.speed.or(below.speed),
            guest_group: self.guest_group.or(below.guest_group),
            balance: self.balance.or(below.balance),
            stop_deadline_secs: self.stop_deadline_secs.or(below.stop_deadline_secs),
            trusted_network: self.trusted_network.or(below.trusted_network),
            file_cache: self.file_cache.or(below.file_cache),
            web: self.web.or(below.web),
            web_cert: self.web_cert.or(below.web_cert),
            web_key: self.web_key.or(below.web_key),
            metrics_token: self.metrics_token.or(below.metrics_token),
            event_hook: self.event_hook.or(below.event_hook),
            shared: self.shared,
            job_addresses: self.job_addresses,
            job_group: self.job_group.or(below.job_group),
            queue: self.queue.or(below.queue),
            policy: below
                .policy
                .into_iter()
                .chain(self.policy)
                // `balance` has two places in the file. A flag overrides both.
                .chain(self.balance.map(|on| ("balance".to_string(), on.into())))
                .collect(),
        }
    }

    /// Fills in the defaults where nothing was said.
    pub fn resolve(self) -> Result<Config, ConfigError> {
        self.check()?;
        let web = self.web()?;
        let name = match self.name {
            Some(name) => name,
            None => nix::unistd::gethostname().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default(),
        };
        if !is_name(&name) {
            return Err(ConfigError::Value { key: "name", value: name, wanted: NAME_WANTED });
        }
        let state_dir = self.state_dir.unwrap_or_else(|| DEFAULT_STATE_DIR.into());
        let mut seeds = self.join;
        seeds.extend(recorded_seeds(&state_dir));
        seeds.sort();
        seeds.dedup();
        seeds.truncate(MAX_SEEDS);
        let mut policy: BTreeMap<String, String> =
            self.policy.into_iter().map(|(key, value)| (key, plain(&value))).collect();
        if let Some(on) = self.balance {
            policy.entry("balance".into()).or_insert_with(|| on.to_string());
        }
        Ok(Config {
            name,
            listen: self
                .listen
                .as_deref()
                .and_then(parse_address)
                .unwrap_or_else(|| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), DEFAULT_PORT)),
            advertise: self.advertise.as_deref().and_then(parse_address),
            seeds,
            socket: self.socket.unwrap_or_else(|| DEFAULT_SOCKET.into()),
            run_dir: self.run_dir.unwrap_or_else(|| "/run/migd".into()),
            key: self.key.unwrap_or_else(|| DEFAULT_KEY.into()),
            state_dir,
            capacity: Capacity {
                cpus: self.cpus,
                mem_bytes: self.mem.as_deref().and_then(parse_size),
                speed: self.speed,
            },
            guest_group: self.guest_group,
            stop_deadline_secs: self.stop_deadline_secs,
            trusted_network: self.trusted_network.unwrap_or(false),
            file_cache_bytes: self.file_cache.as_deref().and_then(parse_size).unwrap_or(2 << 30),
            web,
            event_hook: self.event_hook,
            shared: self.shared,
            job_addresses: self.job_addresses.iter().filter_map(|text| ranges::parse(text)).collect(),
            job_group: self.job_group.unwrap_or_else(|| "mosq".into()),
            queue: self.queue.unwrap_or_default(),
            policy,
        })
    }
}

fn plain(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

fn fits_in_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)
}

/// Whether `name` can be a node's name: it must not be taken for a number, an address, or one of the words for nodes.
fn is_name(name: &str) -> bool {
    (1..=MAX_NAME).contains(&name.len())
        && name.bytes().all(fits_in_name)
        && !name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
        && !["home", "best", "here", "balance"].contains(&name)
}

/// Whether `text` is an address or a host name that can be looked up, with or without a port.
fn is_seed(text: &str) -> bool {
    let (host, port) = text.rsplit_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
    let is_host = (1..=253).contains(&host.len()) && host.bytes().all(fits_in_name);
    parse_address(text).is_some()
        || (is_host && port.is_none_or(|port| port.parse::<u16>().is_ok_and(|port| port > 0)))
}

/// Parses `IP`, `IP:PORT` or `[IPv6]:PORT`.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    text.parse::<SocketAddr>()
        .or_else(|_| text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DEFAULT_PORT)))
        .ok()
}

/// A host name with its port, as a resolver takes it.
pub fn with_port(host: &str) -> String {
    if host.contains(':') { host.to_string() } else { format!("{host}:{DEFAULT_PORT}") }
}

fn parse_size(text: &str) -> Option<u64> {
    api::quantity::size(text).ok()
}

/// Reads a value of the file that may be written with or without quotes.
fn as_text<'a, D: Deserializer<'a>>(from: D) -> Result<Option<String>, D::Error> {
    toml::Value::deserialize(from).map(|value| Some(plain(&value)))
}

fn as_switch<'a, D: Deserializer<'a>>(from: D) -> Result<Option<bool>, D::Error> {
    as_text(from)?.map(|text| on_or_off(&text).map_err(serde::de::Error::custom)).transpose()
}

fn on_or_off(text: &str) -> Result<bool, String> {
    crate::limits::switch(text).ok_or_else(|| format!("`{}` is not `on` or `off`", shortened(text)))
}

/// The text of a settings file with these `KEY=VALUE`, which may be those of the policy too, or such as `queue.node`.
pub fn file_with(settings: &[String]) -> Result<String, String> {
    let (mut top, mut policy) = (toml::Table::new(), toml::Table::new());
    for setting in settings {
        let (key, text) = setting.split_once('=').ok_or_else(|| format!("`{setting}` is not KEY=VALUE"))?;
        let mut table = if crate::values::Values::default().has(key) { &mut policy } else { &mut top };
        let (above, key) = key.rsplit_once('.').unwrap_or(("", key));
        for name in above.split_terminator('.') {
            let inner = table.entry(name).or_insert_with(|| toml::Table::new().into());
            table = inner.as_table_mut().ok_or_else(|| format!("`{name}` is no table"))?;
        }
        table.insert(key.into(), text.parse().unwrap_or_else(|_| text.into()));
    }
    top.insert("policy".into(), policy.into());
    let text = top.to_string();
    file::read(Path::new("the settings"), &text).map(|_| text).map_err(|error| error.to_string())
}

/// Checks a member's address for the settings and the state directory: an IP address with its port, or a host name. The
/// error says what is wrong.
pub fn seed(text: &str) -> Result<String, String> {
    if let Some(address) = parse_address(text) {
        return Ok(address.to_string());
    }
    if !is_seed(text) {
        return Err(format!("`{text}` is neither an IP address nor a host name"));
    }
    match with_port(text).to_socket_addrs().map(|mut found| found.next()) {
        Ok(Some(_)) => Ok(text.to_string()),
        Ok(None) => Err(format!("`{text}` has no address")),
        Err(error) => Err(format!("`{text}` is no IP address, and as a name it is not found: {error}")),
    }
}

/// Records a member to join at the next start (`mosctl cluster join`).
pub fn record_seed(state_dir: &Path, address: &str) -> io::Result<()> {
    fs::create_dir_all(state_dir)?;
    if recorded_seeds(state_dir).iter().any(|known| known == address) {
        return Ok(());
    }
    let mut file = OpenOptions::new().create(true).append(true).open(state_dir.join(SEEDS_FILE))?;
    writeln!(file, "{address}")
}

/// Addresses of members that the daemon has seen up before, from [`MEMBERS_FILE`].
pub fn known_members(state_dir: &Path) -> Vec<SocketAddr> {
    #[derive(Deserialize)]
    struct Member {
        address: SocketAddr,
    }
    let text = fs::read(state_dir.join(MEMBERS_FILE)).unwrap_or_default();
    let members: Vec<Member> = serde_json::from_slice(&text).unwrap_or_default();
    members.into_iter().map(|member| member.address).collect()
}

/// Forgets the recorded seeds and the members seen before (`mosctl cluster leave`).
pub fn forget_members(state_dir: &Path) -> io::Result<()> {
    for file in [SEEDS_FILE, MEMBERS_FILE] {
        match fs::remove_file(state_dir.join(file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn recorded_seeds(state_dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(state_dir.join(SEEDS_FILE)).unwrap_or_default();
    text.lines().map(str::trim).filter(|l| !l.is_empty()).take(MAX_SEEDS).map(str::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_the_file_which_overrides_the_defaults() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("migd.toml");
        fs::write(
            &path,
            "name = \"filed\"\ncpus = 2\nmem = \"1G\"\njoin = [\"10.0.0.1\"]\nbalance = false\n\
             [policy]\nmax_guests = 3\nclasses = [\"a\", \"b\"]\n",
        )
        .expect("written");
        let flags = Settings {
            cpus: Some(0.5),
            state_dir: Some(folder.path().into()),
            join: vec!["10.0.0.2:7".into()],
            ..Settings::default()
        };
        record_seed(folder.path(), "10.0.0.3").expect("recorded");
        let config =
            flags.over(Settings::from_file(Some(&path)).expect("reads")).resolve().expect("resolves");
        assert_eq!((config.name.as_str(), config.capacity.cpus), ("filed", Some(0.5)));
        assert_eq!(config.capacity.mem_bytes, Some(1 << 30));
        assert_eq!(config.listen, "0.0.0.0:7700".parse().expect("an address"));
        assert_eq!(config.seeds, ["10.0.0.1", "10.0.0.2:7", "10.0.0.3"]);
        let policy = ["max_guests", "classes", "balance"].map(|key| config.policy[key].as_str());
        assert_eq!(policy, ["3", "a,b", "false"]);
        let other = Config {
            capacity: Capacity { cpus: None, ..config.capacity },
            seeds: Vec::new(),
            ..config.clone()
        };
        assert_eq!(config.fixed_differences(&other), ["cpus"]);
    }

    #[test]
    fn wrong_settings_are_named() {
        let folder = tempfile::tempdir().expect("a folder");
        assert!(Settings::from_file(Some(&folder.path().join("none"))).is_err());
        for name in ["", "home", "12", "10.0.0.1", "a b", "x/y"] {
            let settings = Settings { name: Some(name.into()), ..Settings::default() };
            assert!(settings.resolve().is_err(), "{name:?} is no node name");
        }
        let settings =
            Settings { name: Some("n".into()), listen: Some("nowhere".into()), ..Settings::default() };
        assert!(settings.resolve().is_err());
    }
}
