//! Why a command ends early.

use api::{ApiError, ErrorKind};
use command_line::output;
use queue_api::Response;
use std::fmt::Display;
use std::io::Write;

/// A command's exit status, or why it has stopped.
pub type Ending = Result<u8, Stop>;

/// A failure. Each command words it in the way of its dialect.
#[derive(Debug)]
pub enum Stop {
    /// An error in three parts.
    Error(ApiError),
    /// The command has no such option.
    Unknown(String),
    /// The command line or a directive is wrong.
    Usage(String),
    /// The exit status, and the very lines that scripts expect on standard error.
    Said(u8, String),
}

impl From<ApiError> for Stop {
    fn from(error: ApiError) -> Stop {
        Stop::Error(error)
    }
}

impl Stop {
    /// The failure in three parts, as `mosq` tells it.
    pub fn in_three_parts(self) -> ApiError {
        let why = match self {
            Stop::Error(error) => return error,
            Stop::Unknown(option) => format!("there is no option {option}"),
            Stop::Usage(why) | Stop::Said(_, why) => why.replace('\n', ": "),
        };
        output::error(ErrorKind::Usage, "the job was not understood", &why, "correct that, and try again")
    }
}

/// The error for an answer that does not belong to the request.
pub fn unexpected(response: &Response) -> ApiError {
    let what = "the queue gave an answer that does not belong to the question";
    let next = "are the tools and the daemon of the same version? see `mosctl status`";
    output::error(ErrorKind::Failed, what, &api::shortened(&format!("{response:?}")), next)
}

/// Writes lines to standard error, with their control characters replaced.
pub fn tell(text: impl Display) {
    let lines: String = text.to_string().split('\n').map(|line| output::clean(line) + "\n").collect();
    // If standard error is closed or full, there is no way to report that.
    let _ = std::io::stderr().lock().write_all(lines.as_bytes());
}
