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
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// How long a check may take.
const LIMIT: Duration = Duration::from_secs(5);
/// The most bytes of an answer that are read.
const MOST_READ: u64 = 1 << 20;

/// Why a copy has not passed a check.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// It may be at work for a client.
    #[error("it has not answered within {} s", LIMIT.as_secs())]
    Slow,
    #[error("{0}")]
    Wrong(String),
}

/// Finds out whether a port takes connections, without one that its server could accept: the handshake's last step is held back, and a
/// reset is sent in its place. MariaDB and sshd count a client that hangs up without a word against its address.
pub async fn knock(at: SocketAddr) -> io::Result<()> {
    let socket = if at.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    let options = socket2::SockRef::from(&socket);
    options.set_tcp_quickack(false)?;
    options.set_linger(Some(Duration::ZERO))?;
    socket.connect(at).await.map(drop)
}

/// Checks a copy once.
pub async fn check(
    check: &Check,
    endpoint: SocketAddr,
    work: &Work,
    variables: &[Text],
    group: Option<&Group>,
) -> Result<(), Failure> {
    let ask = async {
        let Check::Http(path) = check else { return knock(endpoint).await };
        let mut stream = TcpStream::connect(endpoint).await?;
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
            let outcome = timeout(LIMIT, ask).await.map_err(|_| Failure::Slow)?;
            outcome.map_err(|error| Failure::Wrong(format!("{endpoint}: {error}")))
        }
    }
}

fn status(answer: &[u8]) -> Option<u16> {
    str::from_utf8(answer.strip_prefix(b"HTTP/1.")?.get(2..5)?).ok()?.parse().ok()
}

async fn run(line: &Text, work: &Work, variables: &[Text], group: Option<&Group>) -> Result<(), Failure> {
    let words = [OsStr::new("/bin/sh"), OsStr::new("-c"), line.os()];
    let variables = work.launch.environment.iter().chain(variables).collect();
    let plan = Plan {
        group,
        variables,
        umask: work.launch.umask,
        ..Plan::of(&work.owner, words, work.launch.folder.path())
    };
    let mut child =
        plan.spawn().map_err(|error| Failure::Wrong(format!("its check cannot be run: {error}")))?;
    // The process has to be killed in time, even if the copy ends first.
    let ended = tokio::task::spawn_local(async move {
        let end = timeout(LIMIT, child.wait()).await.ok();
        if end.is_none() {
            let _ = linux::wait::kill(-child.pid, libc::SIGKILL);
            child.signal(libc::SIGKILL);
            child.wait().await;
        }
        end
    });
    match ended.await.ok().flatten().ok_or(Failure::Slow)?.exit.status() {
        0 => Ok(()),
        status => Err(Failure::Wrong(format!("its check has the status {status}"))),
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
