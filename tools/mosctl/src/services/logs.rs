//! `mosctl service logs`: prints the files to which the copies write.

use api::{ApiError, ErrorKind};
use command_line::output;
use queue_api::services::{Listing, ServiceEntry, ServiceSpec};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

/// How often the files are looked at. They may be on a file system that tells of no changes.
const PERIOD: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub struct Logs {
    /// The service
    name: String,
    /// Only the copy with this number
    #[arg(long, value_name = "N")]
    copy: Option<u32>,
    /// Go on until interrupted
    #[arg(short, long)]
    follow: bool,
}

pub fn path(service: &ServiceEntry, copy: u32) -> Option<PathBuf> {
    let spec =
        ServiceSpec { name: service.name.clone(), logs: service.logs.clone()?, ..ServiceSpec::default() };
    Some(spec.log(copy).path().into())
}

/// The last line in the log of a copy.
pub fn last_line(service: &ServiceEntry, copy: u32) -> Option<String> {
    let mut file =
        File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path(service, copy)?).ok()?;
    let (from, mut end) = (file.metadata().ok()?.len().saturating_sub(300), Vec::new());
    file.seek(SeekFrom::Start(from)).and_then(|_| file.take(300).read_to_end(&mut end)).ok()?;
    String::from_utf8_lossy(&end).trim_end().lines().next_back().map(String::from)
}

impl Logs {
    pub fn print(&self, listing: &Listing, json: bool) -> Result<(), ApiError> {
        let failed = |kind, why: &str, next: &str| {
            output::error(kind, &format!("the logs of {} cannot be shown", self.name), why, next)
        };
        let service = super::find(listing, &self.name);
        let service = service.ok_or_else(|| {
            failed(ErrorKind::Usage, "there is no such service", "see `mosctl service list`. For one that has ended, `mosq list --all` has the jobs, and `mosq logs JOB` their logs")
        })?;
        let numbers = self.copy.map_or_else(|| Vec::from_iter(1..=service.wanted.max(1)), |copy| vec![copy]);
        let paths: Option<Vec<PathBuf>> = numbers.into_iter().map(|copy| path(service, copy)).collect();
        let paths = paths.ok_or_else(|| {
            failed(ErrorKind::Refused, &format!("it is a service of {}", service.user), "ask its owner")
        })?;
        if json {
            output::json(&Vec::from_iter(paths.iter().map(|path| path.to_string_lossy())));
            return Ok(());
        }
        linux::sigpipe::restore();
        let (mut positions, mut last) = (vec![0; paths.len()], None);
        loop {
            for (path, position) in paths.iter().zip(&mut positions) {
                let mut go_on = || {
                    let mut file = File::open(path)?;
                    let length = file.metadata()?.len();
                    if length != *position && paths.len() > 1 && last.replace(path) != Some(path) {
                        output::line(&format!("==> {} <==", path.display()));
                    }
                    *position = file.seek(SeekFrom::Start(if length < *position { 0 } else { *position }))?;
                    io::copy(&mut file, &mut io::stdout()).map(|more| *position += more)
                };
                let next = "a copy makes its log at its first start; unless the folder is shared, look on the node where the service was started";
                go_on().map_err(|error| {
                    failed(ErrorKind::Failed, &format!("{}: {error}", path.display()), next)
                })?;
            }
            if !self.follow {
                return Ok(());
            }
            std::thread::sleep(PERIOD);
        }
    }
}
