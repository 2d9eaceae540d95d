//! The output of all tools: lines, JSON, tables, errors in three parts, and the exit code.
//!
//! Text from elsewhere (command lines, names from the network) is printed with its control characters replaced: the
//! name of a process must not be able to drive the user's terminal.

use api::{ApiError, ErrorKind, Response};
use std::fmt::Write as _;
use std::io::{self, Write};
use std::process::ExitCode;

/// Prints an error: what, why, what next.
pub fn report(tool: &str, error: &ApiError) {
    // Standard error may be closed or full. Then there is no way to report anything.
    let _ = io::stderr().lock().write_all(in_three_parts(tool, error).as_bytes());
}

/// Prints an error and returns its exit code.
pub fn fail(tool: &str, error: &ApiError) -> ExitCode {
    report(tool, error);
    ExitCode::from(error.kind.exit_code() as u8)
}

/// The text of an error: what failed, why, and what to do next.
pub fn in_three_parts(tool: &str, error: &ApiError) -> String {
    let mut text = format!("{tool}: {}\n", clean(&error.what));
    if error.blockers.is_empty() {
        let _ = writeln!(text, "  why:  {}", clean(&error.why));
    }
    for blocker in &error.blockers {
        let _ = writeln!(text, "  why:  {}: {}", clean(&blocker.kind), clean(&blocker.what));
    }
    if !error.next.is_empty() {
        let _ = writeln!(text, "  next: {}", clean(&error.next));
    }
    text
}

/// An error that the tool itself has found.
pub fn error(kind: ErrorKind, what: &str, why: &str, next: &str) -> ApiError {
    ApiError { kind, what: what.into(), why: why.into(), next: next.into(), blockers: Vec::new() }
}

/// The error for an answer that does not belong to the request.
pub fn unexpected(response: &Response) -> ApiError {
    error(
        ErrorKind::Failed,
        "the daemon gave an answer that does not belong to the question",
        &format!("{response:?}").chars().take(200).collect::<String>(),
        "are the tools and the daemon of the same version? see `mosctl status`",
    )
}

/// Ends a tool: silently, or with an error.
pub fn end(tool: &str, result: Result<(), ApiError>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(tool, &error),
    }
}

/// Prints one JSON document, on a line of its own.
pub fn json<T: serde::Serialize>(value: &T) {
    match serde_json::to_string(value) {
        Ok(text) => raw(&format!("{text}\n")),
        Err(error) => unwritable(&io::Error::other(error)),
    }
}

/// Prints a line.
pub fn line(text: &str) {
    raw(&format!("{}\n", clean(text)));
}

/// Prints text as it is.
pub fn raw(text: &str) {
    let mut out = io::stdout().lock();
    if let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        drop(out);
        unwritable(&error);
    }
}

/// Ends the tool if its output cannot be written: by SIGPIPE if the reader has gone, and with an error otherwise, such
/// as on a full disk.
fn unwritable(error: &io::Error) -> ! {
    if error.kind() == io::ErrorKind::BrokenPipe {
        linux::sigpipe::restore();
        let _ = nix::sys::signal::raise(nix::sys::signal::Signal::SIGPIPE);
        std::process::exit(1);
    }
    let tool = std::env::args_os().next().unwrap_or_default();
    let tool = std::path::Path::new(&tool).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let next = "is the disk full? send the output somewhere else";
    let found = self::error(ErrorKind::Failed, "the output could not be written", &error.to_string(), next);
    let _ = fail(&tool, &found);
    std::process::exit(1)
}

/// The text with its control characters replaced.
pub fn clean(text: &str) -> String {
    if is_plain(text) {
        return text.into();
    }
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

/// Whether the text has only printable ASCII, so that each byte is one column.
pub fn is_plain(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// Columns that `text` takes on a terminal.
fn width(text: &str) -> usize {
    if is_plain(text) { text.len() } else { unicode_width::UnicodeWidthStr::width(text) }
}

/// The cells of a table's row in one allocation, for long tables.
#[derive(Debug)]
pub struct Row(String);

impl Row {
    /// No cell has it, as it is a control character.
    const END_OF_CELL: char = '\t';

    /// A row of these cells.
    pub fn new(cells: &[&str]) -> Row {
        let mut text = String::with_capacity(cells.iter().map(|cell| cell.len() + 1).sum());
        for cell in cells {
            if is_plain(cell) {
                text.push_str(cell)
            } else {
                text.push_str(&clean(cell))
            }
            text.push(Row::END_OF_CELL);
        }
        Row(text)
    }

    fn cells(&self) -> impl Iterator<Item = &str> {
        self.0.split_terminator([Row::END_OF_CELL])
    }
}

fn packed(rows: &[Vec<String>]) -> Vec<Row> {
    rows.iter().map(|cells| Row::new(&Vec::from_iter(cells.iter().map(String::as_str)))).collect()
}

/// Rows under headings, with aligned columns. Numbers are aligned to the right: their headings begin with a space.
/// On a terminal, each row is one line.
pub fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    table_of(headings, &packed(rows))
}

/// See [`table`].
pub fn table_of(headings: &[&str], rows: &[Row]) -> String {
    let columns = terminal_size::terminal_size_of(io::stdout()).map(|(columns, _)| usize::from(columns.0));
    fitted(headings, rows, columns.unwrap_or(usize::MAX))
}

/// A table of at most so many columns. Columns that say nothing go first, and then the ends of the rows.
fn fitted(headings: &[&str], rows: &[Row], columns: usize) -> String {
    let whole = in_columns(headings, rows);
    if columns == usize::MAX || whole.lines().all(|line| width(line) <= columns) {
        return whole;
    }
    let tells = |at: usize| rows.iter().any(|row| row.cells().nth(at).is_some_and(|cell| cell != "-"));
    let telling = Vec::from_iter((0..headings.len()).filter(|&at| tells(at)));
    let shorter = |row: &Row| Row::new(&Vec::from_iter(telling.iter().filter_map(|&at| row.cells().nth(at))));
    let short = if rows.is_empty() {
        whole
    } else {
        let headings = Vec::from_iter(telling.iter().map(|&at| headings[at]));
        in_columns(&headings, &Vec::from_iter(rows.iter().map(shorter)))
    };
    let cut = |line: &str| {
        let mut ends = line.char_indices().map(|(at, _)| at).rev();
        match ends.find(|&end| width(&line[..end]) < columns).filter(|_| width(line) > columns) {
            Some(end) => format!("{}…\n", &line[..end]),
            None => format!("{line}\n"),
        }
    };
    short.lines().map(cut).collect()
}

/// Like [`table`], at any width.
pub fn aligned(headings: &[&str], rows: &[Vec<String>]) -> String {
    in_columns(headings, &packed(rows))
}

fn in_columns(headings: &[&str], rows: &[Row]) -> String {
    let heads = Row::new(&Vec::from_iter(headings.iter().map(|heading| heading.trim_start())));
    let rows = || std::iter::once(&heads).chain(rows);
    let mut widths = vec![0; headings.len()];
    for row in rows() {
        for (most, cell) in widths.iter_mut().zip(row.cells()) {
            *most = width(cell).max(*most);
        }
    }
    let (mut text, mut cells) = (String::new(), String::new());
    let spaces = " ".repeat(widths.iter().copied().max().unwrap_or(0));
    for row in rows() {
        cells.clear();
        for ((cell, most), heading) in row.cells().zip(&widths).zip(headings) {
            let space = &spaces[..most - width(cell)];
            cells.extend(if heading.starts_with(' ') { [space, cell, "  "] } else { [cell, space, "  "] });
        }
        text.extend([cells.trim_end(), "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let rows = [Row::new(&["a", "1", "x"]), Row::new(&["长い", "20", ""])];
        assert_eq!(fitted(&["NAME", " N", "C"], &rows, 11), "NAME   N  C\na      1  x\n长い  20\n");
        let rows = [Row::new(&["a", "-", "长い command"])];
        assert_eq!(fitted(&["A", "NOTHING", "C"], &rows, 9), "A  C\na  长い …\n");
    }

    #[test]
    fn nobodys_words_drive_the_terminal() {
        let text = table(&["C"], &[vec!["\u{1b}[2J\trm\n".into()]]);
        assert_eq!(text, "C\n\u{fffd}[2J\u{fffd}rm\u{fffd}\n");
    }

    #[test]
    fn errors_have_three_parts() {
        let error = error(ErrorKind::Refused, "it was not done", "not yours", "ask root");
        assert_eq!(in_three_parts("x", &error), "x: it was not done\n  why:  not yours\n  next: ask root\n");
    }
}
