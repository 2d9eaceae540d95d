//! The log of the daemon and its helpers, on standard error. `MIGD_LOG` chooses what is written.

use std::fmt;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::prelude::*;
use tracing_subscriber::registry::LookupSpan;

/// Starts the log of this process.
pub fn start() {
    let wanted = std::env::var("MIGD_LOG").ok().and_then(|text| text.parse().ok());
    let wanted = wanted.unwrap_or_else(|| Targets::new().with_default(Level::INFO));
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    let lines = if goes_to_journal() { lines.event_format(ForJournal).boxed() } else { lines.boxed() };
    tracing_subscriber::registry().with(lines).with(wanted).init();
}

/// systemd names the stream that it has connected to the journal by device and inode (systemd.exec(5)). A process that has only
/// inherited the variable has another stream.
fn goes_to_journal() -> bool {
    let own = nix::sys::stat::fstat(std::io::stderr()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    own.is_ok_and(|own| std::env::var("JOURNAL_STREAM") == Ok(own))
}

/// Begins a line with its priority (sd-daemon(3)). The journal has the time itself.
///
/// The journal's own protocol would keep the values of an event out of its message, and so out of what `journalctl` shows.
struct ForJournal;

impl<S, N> FormatEvent<S, N> for ForJournal
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let priority = match *event.metadata().level() {
            Level::ERROR => nix::libc::LOG_ERR,
            Level::WARN => nix::libc::LOG_WARNING,
            Level::INFO => nix::libc::LOG_INFO,
            _ => nix::libc::LOG_DEBUG,
        };
        write!(line, "<{priority}>")?;
        tracing_subscriber::fmt::format().without_time().with_level(false).format_event(context, line, event)
    }
}
