//! The raw copy: one TCP stream from warm memory into fresh memory. No move that copies all memory can be faster.

use super::cluster::{Cluster, signal};
use super::memory::{Kind, filled};
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{ChildStdout, Stdio};
use std::time::{Duration, Instant};

/// Port of the receiver.
const PORT: u16 = 7799;
/// Number of bytes that are read or written at a time.
const CHUNK: usize = 1 << 20;
/// Largest copy, bytes: all of it is in memory, twice.
const MAX_BYTES: u64 = 64 << 30;
/// Limit of the wait for the other side.
const PATIENCE: Duration = Duration::from_mins(2);

/// `moslab __raw-send ADDRESS BYTES KIND`
#[derive(Debug, clap::Args)]
pub struct RawSend {
    address: String,
    bytes: u64,
    kind: Kind,
}

/// `moslab __raw-receive ADDRESS BYTES`
#[derive(Debug, clap::Args)]
pub struct RawReceive {
    address: String,
    bytes: u64,
}

/// Time and CPU time of a raw copy, or of one side of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RawCopy {
    /// Time until the other side had everything, ms.
    pub ms: f64,
    /// CPU time, ms.
    pub cpu_ms: f64,
}

/// Sends the bytes, and prints time and CPU time.
pub fn raw_send(arguments: &RawSend) -> Result<u8> {
    let memory = filled(checked(arguments.bytes)?, arguments.kind, 1);
    let mut stream = TcpStream::connect(&arguments.address)
        .with_context(|| format!("{} cannot be reached", arguments.address))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    timed(|| {
        for chunk in memory.chunks(CHUNK) {
            stream.write_all(chunk)?;
        }
        Ok(stream.read_exact(&mut [0])?)
    })
}

/// Receives the bytes into memory that was never touched before.
pub fn raw_receive(arguments: &RawReceive) -> Result<u8> {
    let listener = TcpListener::bind(&arguments.address)?;
    println!("listening");
    let (mut stream, _) = listener.accept()?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let mut memory = vec![0u8; checked(arguments.bytes)?];
    timed(|| {
        for chunk in memory.chunks_mut(CHUNK) {
            stream.read_exact(chunk)?;
        }
        Ok(stream.write_all(&[1])?)
    })
}

/// Runs one side of the copy, and prints its time and CPU time.
fn timed(copy: impl FnOnce() -> Result<()>) -> Result<u8> {
    let (started, cpu_before) = (Instant::now(), own_cpu_ms()?);
    copy()?;
    let took = RawCopy { ms: started.elapsed().as_secs_f64() * 1e3, cpu_ms: own_cpu_ms()? - cpu_before };
    println!("{}", serde_json::to_string(&took)?);
    Ok(0)
}

fn own_cpu_ms() -> Result<f64> {
    let time = clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)?;
    Ok(time.tv_sec() as f64 * 1e3 + time.tv_nsec() as f64 / 1e6)
}

fn checked(bytes: u64) -> Result<usize> {
    if bytes > MAX_BYTES {
        bail!("{bytes} bytes are more than {MAX_BYTES}");
    }
    Ok(bytes as usize)
}

/// Copies as many bytes from node 1 to node 2.
pub fn copy(cluster: &Cluster, bytes: u64, kind: Kind) -> Result<RawCopy> {
    let address = format!("{}:{PORT}", cluster.address(2));
    let bytes = bytes.to_string();
    let mut receiver =
        cluster.exec(2).args(["moslab", "__raw-receive", &address, &bytes]).stdout(Stdio::piped()).spawn()?;
    let mut said = BufReader::new(receiver.stdout.take().context("the receiver has no output")?);
    let copied = next_line(&mut said).and_then(|line| match line.trim() {
        "listening" => send(cluster, &address, &bytes, kind),
        _ => bail!("the receiver of the raw copy does not listen"),
    });
    if copied.is_err() {
        // The receiver would wait for a sender that does not come.
        signal(&receiver, Signal::SIGTERM);
    }
    let received = next_line(&mut said);
    let status = receiver.wait()?;
    let sent = copied?;
    ensure!(status.success(), "the receiver of the raw copy ended with {status}");
    let received: RawCopy = serde_json::from_str(&received?)?;
    Ok(RawCopy { ms: sent.ms, cpu_ms: sent.cpu_ms + received.cpu_ms })
}

fn send(cluster: &Cluster, address: &str, bytes: &str, kind: Kind) -> Result<RawCopy> {
    let sent = cluster
        .exec(1)
        .args(["moslab", "__raw-send", address, bytes, &kind.to_string()])
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(sent.status.success(), "the sender of the raw copy ended with {}", sent.status);
    serde_json::from_slice(&sent.stdout).context("the sender of the raw copy said something else")
}

fn next_line(said: &mut BufReader<ChildStdout>) -> Result<String> {
    let mut line = String::new();
    said.read_line(&mut line)?;
    Ok(line)
}
