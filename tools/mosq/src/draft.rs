//! A job while its options are applied to it: it begins with the caller's folder, environment and umask.

use crate::stop::unexpected;
use api::{ApiError, ErrorKind};
use command_line::output;
use nix::sys::stat::{Mode, umask};
use queue_api::client::Client;
use queue_api::variables::{self, Inside};
use queue_api::{Dialect, Entry, Launch, Request, Response, Spec, Text};
use std::os::unix::ffi::OsStrExt;

/// The most bytes of a job's name.
const MAX_NAME: usize = 256;

/// A job that has not been submitted.
#[derive(Debug, Clone, Default)]
pub struct Draft {
    pub spec: Spec,
    pub launch: Launch,
}

impl Draft {
    /// A job in the caller's surroundings, with all of its variables.
    pub fn new(dialect: Dialect) -> Result<Draft, ApiError> {
        let folder = Text::from(std::env::current_dir().map_err(|error| {
            let what = "the working directory cannot be found";
            output::error(ErrorKind::Failed, what, &error.to_string(), "change to a folder that exists")
        })?);
        let mask = umask(Mode::empty());
        umask(mask);
        let pairs =
            std::env::vars_os().map(|(name, value)| Text([name.as_bytes(), b"=", value.as_bytes()].concat()));
        let launch = Launch {
            submit_folder: folder.clone(),
            folder,
            environment: pairs.collect(),
            umask: mask.bits(),
            dialect,
            ..Launch::default()
        };
        Ok(Draft { spec: Spec::default(), launch })
    }

    /// The same, without the variables that describe the job in which the caller runs.
    pub fn of_new_job(dialect: Dialect) -> Result<Draft, ApiError> {
        let mut draft = Draft::new(dialect)?;
        if enclosing().is_some() {
            // The launcher has set that number for the CPUs of the enclosing job.
            let threads =
                Text::from(format!("OMP_NUM_THREADS={}", std::env::var("MOSQ_CPUS").unwrap_or_default()));
            draft
                .launch
                .environment
                .retain(|pair| !variables::describes_a_job(name_of(pair)) && *pair != threads);
        }
        Ok(draft)
    }

    /// Names the job after a file, unless it has a name.
    pub fn name_after(&mut self, path: &Text) {
        if self.spec.name.is_empty() {
            let name = path.path().file_name().unwrap_or(path.os()).to_string_lossy();
            self.spec.name = output::clean(&name);
            while self.spec.name.len() > MAX_NAME {
                self.spec.name.pop();
            }
        }
    }

    /// Sets the working directory. A relative path begins at the caller's.
    pub fn work_in(&mut self, folder: &Text) {
        let path = self.launch.submit_folder.path().join(folder.path());
        self.launch.folder = path.components().collect::<std::path::PathBuf>().into();
        self.set([Text([b"PWD=", &self.launch.folder.0[..]].concat())]);
    }

    /// Sets variables, each given as `NAME=VALUE`.
    pub fn set(&mut self, pairs: impl IntoIterator<Item = Text>) {
        for pair in pairs {
            self.launch.environment.retain(|old| name_of(old) != name_of(&pair));
            self.launch.environment.push(pair);
        }
    }

    /// Passes variables on, each given as `NAME=VALUE`, or as the `NAME` of one of the caller's.
    pub fn export(&mut self, words: &[Text]) {
        self.set(words.iter().filter_map(|word| match word.0.contains(&b'=') {
            true => Some(word.clone()),
            false => Some(Text([&word.0[..], b"=", std::env::var_os(word.os())?.as_bytes()].concat())),
        }));
    }

    /// Keeps only the variables that a login would set, and those by which the job's commands find the queue.
    pub fn keep_few_variables(&mut self) {
        const KEPT: [&str; 8] = ["HOME", "LOGNAME", "PATH", "PWD", "SHELL", "TZ", "USER", api::SOCKET_ENV];
        let is_kept =
            |name: &[u8]| KEPT.iter().any(|kept| kept.as_bytes() == name) || variables::describes_a_job(name);
        self.launch.environment.retain(|pair| is_kept(name_of(pair)));
    }

    /// Sends the output to `STEM-12.out`, or `STEM-12_3.out` in an array, unless a file was named.
    pub fn output_by_default(&mut self, stem: &str) {
        if self.launch.stdout.0.is_empty() {
            let id = if self.spec.array.is_some() { "%A_%a" } else { "%j" };
            self.launch.stdout = format!("{stem}-{id}.out").into();
        }
    }

    fn launch_with_links(&self) -> Box<Launch> {
        let mut launch = Box::new(self.launch.clone());
        launch.note_links(&[]);
        launch
    }

    /// Submits the job, and returns its number.
    pub fn submit(&self, client: &mut Client) -> Result<u64, ApiError> {
        match client.call(&Request::Submit(self.spec.clone().into(), self.launch_with_links()))? {
            Response::Submitted(job) => Ok(job),
            other => Err(unexpected(&other)),
        }
    }

    /// Asks where and when the job could start.
    pub fn forecast(&self, client: &mut Client) -> Result<Entry, ApiError> {
        match client.call(&Request::Forecast(self.spec.clone().into(), self.launch_with_links()))? {
            Response::Forecast(entry) => Ok(*entry),
            other => Err(unexpected(&other)),
        }
    }

    /// Asks whether the queue would take the job.
    pub fn check(&self, client: &mut Client) -> Result<(), ApiError> {
        client.call(&Request::Check(self.spec.clone().into(), self.launch_with_links())).map(drop)
    }
}

/// The name in `NAME=VALUE`.
pub fn name_of(pair: &Text) -> &[u8] {
    pair.0.split(|byte| *byte == b'=').next().unwrap_or_default()
}

/// The task in which the caller runs.
pub fn enclosing() -> Option<Inside> {
    Inside::read(|name| std::env::var(name).ok())
}
