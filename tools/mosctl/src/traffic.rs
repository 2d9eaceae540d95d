//! `mosctl flows` and `mosctl capture`.

use api::traffic::{Ask, Flow, Told};
use api::{ApiError, ErrorKind};
use command_line::arguments::Common;
use command_line::output::{self, Row};
use command_line::quantity;
use command_line::traffic::{self, Answer, rate};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub struct Flows {
    /// Only those of this job: job:NAME
    #[arg(value_name = "job:NAME")]
    job: Option<String>,
    /// The jobs of all homes, and not only those of this node
    #[arg(long)]
    cluster: bool,
    /// The busiest jobs and peers instead, at most so many
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "20", conflicts_with = "nodes")]
    top: Option<usize>,
    /// The cluster's own traffic between its nodes instead
    #[arg(long)]
    nodes: bool,
}

fn warn(why: &str) {
    let _ = writeln!(io::stderr(), "mosctl: something is missing: {}", output::clean(why));
}

fn job_name(what: &str) -> &str {
    what.strip_prefix("job:").unwrap_or(what)
}

fn row(flow: &Flow) -> Row {
    Row::new(&[
        &flow.job,
        &flow.node,
        &flow.local.to_string(),
        &flow.peer.to_string(),
        &flow.protocol,
        &quantity::bytes(flow.sent_bytes),
        &quantity::bytes(flow.received_bytes),
        &rate(flow.sent_bytes_per_sec),
        &rate(flow.received_bytes_per_sec),
        &format!("{:.2}", f64::from(flow.rtt_us) / 1000.0),
        &flow.retransmits.to_string(),
    ])
}

impl Flows {
    pub fn run(&self, common: &Common) -> Result<(), ApiError> {
        let mut found = traffic::flows(
            common.socket.socket.as_deref(),
            self.cluster || self.nodes || self.job.is_some(),
        )?;
        found.flows.retain(|flow| self.job.as_ref().is_none_or(|what| flow.job == job_name(what)));
        found.gaps.iter().for_each(|why| warn(why));
        match self.top {
            Some(most) if common.json => {
                output::json(&serde_json::json!({ "talkers": found.top_talkers(most) }))
            }
            Some(most) => output::raw(&traffic::talkers(&found, most)),
            None if common.json => output::json(&found),
            None if self.nodes => output::raw(&traffic::links(&found)),
            None => {
                let mut flows = Vec::from_iter(&found.flows);
                flows.sort_unstable_by_key(|flow| (&flow.job, flow.local, flow.peer));
                let headings = [
                    "JOB",
                    "NODE",
                    "LOCAL",
                    "PEER",
                    "PROTOCOL",
                    " SENT",
                    " RECEIVED",
                    " OUT",
                    " IN",
                    " RTT ms",
                    " RETRANS",
                ];
                output::raw(&output::table_of(&headings, &Vec::from_iter(flows.into_iter().map(row))));
            }
        }
        Ok(())
    }
}

#[derive(Debug, clap::Args)]
pub struct Capture {
    /// job:NAME or job:NUMBER; the name of a service stands for all its copies
    what: String,
    /// The file [default: the standard output]
    #[arg(short, short_alias = 'w', long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// End after this time
    #[arg(long = "for", value_name = "DUR", value_parser = quantity::duration)]
    duration: Option<Duration>,
    /// End after so many packets
    #[arg(short, long, value_name = "N")]
    count: Option<usize>,
}

/// The beginning of a file in the format of pcap-savefile(5), version 2.4, with packets of `LINKTYPE_RAW`.
const HEADER: [u32; 6] = [0xa1b2_c3d4, 4 << 16 | 2, 0, 0, 256 << 10, 101];

fn record((at_us, packet): &api::traffic::Packet) -> impl Iterator<Item = u8> {
    let head =
        [(at_us / 1_000_000) as u32, (at_us % 1_000_000) as u32, packet.len() as u32, packet.len() as u32];
    head.into_iter().flat_map(u32::to_le_bytes).chain(packet.iter().copied())
}

impl Capture {
    pub fn run(&self, common: &Common) -> Result<(), ApiError> {
        let failed = |kind, why: &str, next: &str| output::error(kind, "nothing was captured", why, next);
        if self.output.is_none() && io::stdout().is_terminal() {
            return Err(failed(
                ErrorKind::Usage,
                "packets are no text for a terminal",
                "name a file with -o, or pipe them to `tshark -r -`",
            ));
        }
        let mut answer =
            Answer::to(common.socket.socket.as_deref(), &Ask::Capture(job_name(&self.what).into()))?;
        let mut unheard = 1;
        loop {
            match answer.next().transpose()? {
                Some(Told::Asked(nodes)) => unheard += nodes,
                Some(Told::Capturing(true)) => break,
                Some(Told::Gap(why)) => warn(&why),
                _ => {}
            }
            unheard = unheard.saturating_sub(1);
            if unheard == 0 {
                return Err(failed(
                    ErrorKind::Usage,
                    &format!("no job of yours is called {}", self.what),
                    "see `mosps --cluster` and `mosq list`",
                ));
            }
        }
        if let Some((duration, stream)) = self.duration.zip(answer.0.get_ref().try_clone().ok()) {
            // The daemon hangs up when the client has done so.
            std::thread::spawn(move || {
                std::thread::sleep(duration);
                stream.shutdown(std::net::Shutdown::Write)
            });
        }
        let unwritten = |error: io::Error| {
            output::error(
                ErrorKind::Failed,
                "the packets cannot be written",
                &error.to_string(),
                "name another file",
            )
        };
        linux::sigpipe::restore();
        let mut file: Box<dyn Write> = match self.output.as_ref().filter(|path| path.as_os_str() != "-") {
            Some(path) => Box::new(
                File::options()
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .mode(0o600)
                    .open(path)
                    .map_err(unwritten)?,
            ),
            None => {
                Box::new(File::from(nix::unistd::dup(io::stdout()).map_err(|errno| unwritten(errno.into()))?))
            }
        };
        // Each write has whole packets, so the file can be read whenever this command is interrupted.
        file.write_all(HEADER.map(u32::to_le_bytes).as_flattened()).map_err(unwritten)?;
        let mut left = self.count.unwrap_or(usize::MAX);
        while left > 0
            && let Some(told) = answer.next()
        {
            match told {
                Ok(Told::Packets(packets)) => {
                    file.write_all(&Vec::from_iter(packets.iter().take(left).flat_map(record)))
                        .map_err(unwritten)?;
                    left = left.saturating_sub(packets.len());
                }
                Ok(Told::Gap(why)) => warn(&why),
                Ok(_) => {}
                // The end may come in the middle of a frame.
                Err(_) if self.duration.is_some() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
