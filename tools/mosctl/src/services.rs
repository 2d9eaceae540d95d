//! `mosctl service`.

mod folder;
mod logs;

use api::{ApiError, ErrorKind};
use command_line::arguments::Common;
use command_line::{output, quantity, services};
use nix::sys::stat::{Mode, umask};
use queue_api::client::Client;
use queue_api::services::{Check, CopyEntry, Health, Listing, ServiceEntry, ServiceSpec, Wish};
use queue_api::{Launch, Program, Request, Text, variables};
use std::ffi::OsString;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The pause between two looks while a change is awaited.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long a copy may wait for room before the command gives up.
const ROOM_LIMIT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Keep copies of a command running, on different nodes where that can be; returns when they answer
    Start(Box<Start>),
    /// All services, with a line for each copy
    List,
    /// Change the number of copies; returns when they answer
    Scale {
        /// The service
        name: String,
        /// The new number
        copies: u32,
    },
    /// Start the copies again, each when the one before answers
    Restart {
        /// The service
        name: String,
    },
    /// End a service, and remove its routes
    Stop {
        /// The service
        name: String,
    },
    /// What its copies have written
    Logs(logs::Logs),
}

#[derive(Debug, clap::Args)]
pub struct Start {
    /// The service's name
    name: String,
    /// The number of copies
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1)]
    copies: u32,
    /// Give its only copy this address of the local network, which moves with it and its connections (root only)
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// The port on which each copy listens, one to a node [default: any, which it finds in $PORT]
    #[arg(long)]
    port: Option<u16>,
    /// How a copy shows that it is healthy: tcp, a path for HTTP such as /health, or none
    #[arg(long, value_name = "tcp|PATH|none", default_value = "tcp", value_parser = check)]
    check: Check,
    /// Check it by this line of the shell instead, which has $MOS_ADDRESS and $PORT
    #[arg(long, value_name = "LINE", conflicts_with = "check")]
    check_command: Option<OsString>,
    /// How long a copy may take to become healthy
    #[arg(long, value_name = "DUR", default_value = "1m", value_parser = quantity::duration)]
    start_within: Duration,
    /// Reserve so many CPUs for each copy, and hold it to them [default: it shares those of its node]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    cpus: Option<u32>,
    /// The memory that is reserved for each copy at its start, such as 2G
    #[arg(short, long, value_name = "SIZE", value_parser = quantity::size)]
    mem: Option<u64>,
    /// Run only on these nodes
    #[arg(long, value_name = "N1,N2", value_delimiter = ',')]
    on: Vec<String>,
    /// The queue whose nodes and limits hold for it
    #[arg(short, long)]
    queue: Option<String>,
    /// The most requests that one node gives a copy at a time; further ones wait for 10 s
    #[arg(long, value_name = "N")]
    max_requests: Option<u32>,
    /// The folder of the logs NAME-1.log, NAME-2.log, … [default: a private one, which the service cannot publish]
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
    /// Take a checkpoint of each copy this often; one whose node dies goes on from there
    #[arg(short = 'A', long, value_name = "DUR", value_parser = quantity::duration)]
    checkpoint_every: Option<Duration>,
    /// The shared folder for them [default: that private one]
    #[arg(short = 'C', long, value_name = "DIR", requires = "checkpoint_every")]
    checkpoint_to: Option<PathBuf>,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn check(text: &str) -> Result<Check, String> {
    match text {
        "tcp" => Ok(Check::Tcp),
        "none" => Ok(Check::None),
        "http" => Ok(Check::Http("/".into())),
        path if path.starts_with('/') => Ok(Check::Http(path.into())),
        _ => Err("write tcp, none, or a path that begins with /".into()),
    }
}

impl Start {
    fn wish(&self, client: &mut Client) -> Result<Wish, ApiError> {
        let folder = std::env::current_dir().map_err(|error| {
            output::error(
                ErrorKind::Failed,
                "the working directory cannot be found",
                &error.to_string(),
                "change to a folder that exists",
            )
        })?;
        let private = folder::Private::choose(&folder, client)?;
        let is_worker = self.check == Check::None
            && self.check_command.is_none()
            && self.port.is_none()
            && self.address.is_none();
        let logs = match &self.logs {
            Some(logs) => {
                // The start of a copy tells why a folder cannot be written.
                let _ = std::fs::create_dir_all(logs);
                folder.join(logs)
            }
            // It has no clients, and a folder below its own would only hide the log from its user.
            None if is_worker && !private.is_outside => folder.clone(),
            None => private.make()?,
        };
        let checkpoints = match &self.checkpoint_to {
            Some(to) => folder.join(to),
            None if self.checkpoint_every.is_some() => private.make()?.join("checkpoints"),
            None => PathBuf::new(),
        };
        let spec = ServiceSpec {
            name: self.name.clone(),
            copies: self.copies,
            address: self.address.map(|ip| ip.to_canonical()),
            port: self.port,
            check: self
                .check_command
                .clone()
                .map_or_else(|| self.check.clone(), |line| Check::Command(line.into())),
            start_ms: self.start_within.as_millis() as u64,
            cpus: self.cpus.unwrap_or(0),
            memory: self.mem,
            on: self.on.clone(),
            queue: self.queue.clone(),
            max_requests: self.max_requests,
            logs: logs.into(),
            checkpoints: self.checkpoint_every.map(|every| (every.as_millis() as u64, checkpoints.into())),
        };
        let mask = umask(Mode::empty());
        umask(mask);
        let own = std::env::vars_os().filter(|(name, _)| !variables::describes_a_job(name.as_bytes()));
        let mut launch = Launch {
            program: Program::Command(self.command.iter().cloned().map(Text::from).collect()),
            submit_folder: folder.clone().into(),
            folder: folder.into(),
            environment: own
                .map(|(name, value)| Text([name.as_bytes(), b"=", value.as_bytes()].concat()))
                .collect(),
            umask: mask.bits(),
            ..Launch::default()
        };
        let checkpoints = spec.checkpoints.iter().map(|(_, folder)| folder.path());
        launch.note_links(&Vec::from_iter(checkpoints.chain([spec.logs.path()])));
        Ok(Wish::Start(spec.into(), launch.into()))
    }
}

/// Has the queue's server make a change.
pub fn ask(client: &mut Client, wish: Wish) -> Result<(), ApiError> {
    client.call(&Request::Serve(Box::new(wish))).map(drop)
}

/// Looks at the services until `judge` has a result.
pub fn await_listing<T>(
    client: &mut Client,
    mut judge: impl FnMut(&Listing) -> Option<T>,
) -> Result<T, ApiError> {
    loop {
        match judge(&client.services()?) {
            Some(result) => return Ok(result),
            None => std::thread::sleep(LOOK_EVERY),
        }
    }
}

fn find<'a>(listing: &'a Listing, name: &str) -> Option<&'a ServiceEntry> {
    listing.services.iter().find(|service| service.name == name)
}

/// Makes a change, and waits until all copies answer. The inner error says why one does not.
fn change(client: &mut Client, name: &str, wish: Wish) -> Result<Result<ServiceEntry, String>, ApiError> {
    let before = find(&client.services()?, name).map(|service| service.copies.clone()).unwrap_or_default();
    ask(client, wish)?;
    let mut without_room = None;
    await_listing(client, |listing| {
        let Some(service) = find(listing, name) else { return Some(Err("it was stopped".into())) };
        let is_ready = |copy: &CopyEntry| copy.state == Health::Healthy && !copy.is_outdated;
        if service.copies.len() == service.wanted as usize && service.copies.iter().all(is_ready) {
            return Some(Ok(service.clone()));
        }
        let has_failed = |copy: &&CopyEntry| {
            let earlier =
                before.iter().find(|old| old.job == copy.job).filter(|old| old.restarts == copy.restarts);
            copy.failures > earlier.map_or(0, |old| old.failures) && !is_ready(copy) && !copy.is_outdated
        };
        let waiting = service.copies.iter().find(|copy| copy.state == Health::Waiting && copy.note.is_some());
        without_room = waiting.map(|_| without_room.unwrap_or_else(Instant::now));
        let stuck = waiting.filter(|_| without_room.is_some_and(|since| since.elapsed() > ROOM_LIMIT));
        let copy = service.copies.iter().find(has_failed).or(stuck)?;
        let said = logs::last_line(service, copy.number).map(|line| format!("; its log ends with: {line}"));
        Some(Err(format!(
            "copy {}: {}{}",
            copy.number,
            copy.note.as_deref().unwrap_or("it has failed"),
            said.unwrap_or_default()
        )))
    })
}

fn stop(client: &mut Client, name: &str) -> Result<(), ApiError> {
    ask(client, Wish::Stop(name.into()))?;
    await_listing(client, |listing| find(listing, name).is_none().then_some(()))
}

pub fn run(verb: &Verb, common: &Common) -> Result<(), ApiError> {
    let socket = common.socket.socket.as_deref();
    let (name, wish) = match verb {
        Verb::List => {
            let listing = services::last_listing(socket)?;
            match common.json {
                true => output::json(&serde_json::json!({ "services": listing.services })),
                false => output::raw(&services::copies(&listing)),
            }
            return Ok(());
        }
        Verb::Logs(logs) => return logs.print(&services::listing(socket)?, common.json),
        Verb::Stop { name } => {
            return stop(&mut Client::connect(socket)?, name)
                .and_then(|()| crate::done(api::Response::Done, common.json));
        }
        Verb::Start(start) => (&start.name, start.wish(&mut Client::connect(socket)?)?),
        Verb::Scale { name, copies } => (name, Wish::Scale(name.clone(), *copies)),
        Verb::Restart { name } => (name, Wish::Restart(name.clone())),
    };
    let mut client = Client::connect(socket)?;
    match change(&mut client, name, wish)? {
        Ok(service) if common.json => output::json(&service),
        Ok(service) => {
            output::raw(&services::copies(&Listing { services: vec![service], ..Listing::default() }))
        }
        Err(why) if matches!(verb, Verb::Start(_)) => {
            let log = find(&client.services()?, name)
                .and_then(|service| logs::path(service, 1))
                .filter(|log| log.exists());
            stop(&mut client, name)?;
            let more = log.map(|log| format!("; {} tells more", log.display())).unwrap_or_default();
            let next = format!(
                "a copy has to listen on $PORT at all addresses, unless --port or --check say otherwise{more}"
            );
            return Err(output::error(ErrorKind::Failed, "the service was not started", &why, &next));
        }
        Err(why) => {
            let next = "the cluster keeps trying, and the other copies run on; see `mosctl service list`";
            return Err(output::error(
                ErrorKind::Failed,
                &format!("not all copies of {name} answer"),
                &why,
                next,
            ));
        }
    }
    Ok(())
}
