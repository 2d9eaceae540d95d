//! Measures a copy of a service: whether it passes its check, and how much it wants of the CPUs.

use super::group::Group;
use super::spawn::Plan;
use crate::link::Work;
use queue_api::Text;
use queue_api::services::Check;
use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long a check may take.
const LIMIT: Duration = Duration::from_secs(5);
/// The most bytes of an answer that are read.
const MOST_READ: u64 = 1 << 20;

/// Checks a copy once. An error says what is wrong.
pub async fn check(
    check: &Check,
    endpoint: SocketAddr,
    work: &Work,
    variables: &[Text],
    group: Option<&Group>,
) -> Result<(), String> {
    let ask = async {
        let mut stream = TcpStream::connect(endpoint).await?;
        let Check::Http(path) = check else { return Ok(()) };
        stream
            .write_all(
                format!("GET {path} HTTP/1.0\r\nHost: {endpoint}\r\nUser-Agent: migd\r\n\r\n").as_bytes(),
            )
            .await?;
        let mut answer = Vec::new();
        stream.take(MOST_READ).read_to_end(&mut answer).await?;
        match status(&answer) {
            Some(200..400) => Ok(()),
            Some(status) => Err(io::Error::other(format!("{path} has the status {status}"))),
            None => Err(io::Error::other("its answer is not HTTP")),
        }
    };
    match check {
        Check::None => Ok(()),
        Check::Command(line) => run(line, work, variables, group).await,
        Check::Tcp | Check::Http(_) => {
            let outcome = timeout(LIMIT, ask).await.unwrap_or_else(|late| Err(late.into()));
            outcome.map_err(|error| format!("{endpoint}: {error}"))
        }
    }
}

fn status(answer: &[u8]) -> Option<u16> {
    str::from_utf8(answer.strip_prefix(b"HTTP/1.")?.get(2..5)?).ok()?.parse().ok()
}

async fn run(line: &Text, work: &Work, variables: &[Text], group: Option<&Group>) -> Result<(), String> {
    let words = [OsStr::new("/bin/sh"), OsStr::new("-c"), line.os()];
    let variables = work.launch.environment.iter().chain(variables).collect();
    let plan = Plan {
        group,
        variables,
        umask: work.launch.umask,
        ..Plan::of(&work.owner, words, work.launch.folder.path())
    };
    let mut child = plan.spawn().map_err(|error| format!("its check cannot be run: {error}"))?;
    // The process has to be waited for, even if the copy ends first.
    let ended = tokio::task::spawn_local(async move {
        if timeout(LIMIT, child.wait()).await.is_err() {
            let _ = linux::wait::kill(-child.pid, libc::SIGKILL);
            child.signal(libc::SIGKILL);
        }
        child.wait().await.exit.status()
    });
    match ended.await.unwrap_or(u8::MAX) {
        0 => Ok(()),
        status => Err(format!("its check has the status {status}")),
    }
}

/// The time in which the threads of a copy have had a CPU or have waited for one, ns, and when that was read.
#[derive(Default)]
pub struct Demand(Option<(u64, Instant)>);

impl Demand {
    /// The mean number of runnable threads among these processes since the last call.
    pub fn runnable(&mut self, pids: &[i32]) -> f64 {
        let threads =
            pids.iter().flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task"))).flatten().flatten();
        let texts = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("schedstat")));
        let wanted_ns: u64 =
            texts.map(|text| text.split(' ').take(2).flat_map(str::parse::<u64>).sum::<u64>()).sum();
        let before = self.0.replace((wanted_ns, Instant::now()));
        before.map_or(0.0, |(ns, at)| {
            wanted_ns.saturating_sub(ns) as f64 / at.elapsed().as_nanos().max(1) as f64
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_an_answer_of_http_has_a_status() {
        let answers: [&[u8]; 4] =
            [b"HTTP/1.1 204 No Content\r\n", b"HTTP/1.0 503\r\n", b"HTTP/1.1 2", b"-ERR 200"];
        assert_eq!(answers.map(super::status), [Some(204), Some(503), None, None]);
    }
}
