//! Limits on what one request may hold, as the daemon looks up, keeps and repeats what a client sends.

use super::Request;

/// The longest name, address or value in a request, bytes.
pub const MAX_TEXT: usize = 1024;
/// The most nodes and classes that a job may name.
pub const MAX_PLACES: usize = 1024;
/// How much of a command line is kept for lists, bytes. `/proc/PID/cmdline` is read to the same limit.
pub const MAX_COMMAND: usize = 4096;

/// Shortens what a user has typed to what an error should repeat.
pub fn shortened(text: &str) -> String {
    const MOST: usize = 80;
    text.char_indices().nth(MOST).map_or_else(|| text.into(), |(end, _)| format!("{}…", &text[..end]))
}

impl Request {
    /// The length of the longest text in the request that would be looked up, kept or repeated, bytes. Command lines do
    /// not count: they are cut.
    pub fn longest_text(&self) -> usize {
        let longest = |texts: &[&str]| texts.iter().map(|text| text.len()).max().unwrap_or(0);
        match self {
            Request::Register(spec) => {
                let one = |text: &Option<String>| text.as_ref().map_or(0, String::len);
                let places = spec.any_of.iter().map(String::len).max().unwrap_or(0);
                let folder = spec.checkpoints.as_ref().map_or(0, |wish| wish.folder.len());
                one(&spec.name).max(one(&spec.start_on)).max(places).max(folder)
            }
            Request::AllowTakeover(record) => record.series.len(),
            Request::Migrate(request) => longest(&[&request.what, &request.to]),
            Request::Explain { what, to } | Request::Rehome { what, to } => longest(&[what, to]),
            Request::Checkpoint { what, folder, .. } => longest(&[what, folder]),
            Request::Pin { what, node } => longest(&[what, node.as_deref().unwrap_or_default()]),
            Request::Unpin { what } | Request::Why { what } | Request::Signal { what, .. } => what.len(),
            Request::At { node, ask } => node.len().max(ask.longest_text()),
            Request::Jobs { job, .. } => job.as_ref().map_or(0, String::len),
            Request::Drain { node, .. } | Request::Undrain { node } => node.len(),
            Request::PolicySet { key, value } => longest(&[key, value]),
            Request::Hello
            | Request::Snapshot
            | Request::Watch { .. }
            | Request::NodeSwitch { .. }
            | Request::Expel { .. }
            | Request::Bring
            | Request::Evacuate
            | Request::Doctor
            | Request::SetSpeed { .. }
            | Request::PolicyShow
            | Request::Decisions { .. }
            | Request::History { .. }
            | Request::Cluster { .. }
            | Request::Events { .. }
            | Request::WebLogin
            | Request::Reload => 0,
        }
    }
}

/// Whether `text` can be the name of a job. Such a name cannot be taken for a number, and can be typed without quotes.
pub fn is_job_name(text: &str) -> bool {
    let fits = |c: char| c.is_alphanumeric() || "-_.+@%".contains(c);
    (1..=64).contains(&text.chars().count())
        && text.chars().all(fits)
        && !text.chars().all(|c| c.is_ascii_digit())
}

/// The name of the program in a command line: all of it that other users may read.
pub fn program_of(command: &str) -> &str {
    let path = command.split(' ').next().unwrap_or_default();
    path.rsplit('/').next().unwrap_or_default()
}

/// The beginning of a command line, for lists: as many whole words as fit, and the part of the next one that fits.
pub fn shortened_command(words: impl IntoIterator<Item = String>) -> Vec<String> {
    let (mut left, mut kept) = (MAX_COMMAND, Vec::new());
    for mut word in words {
        if word.len() >= left {
            word.truncate(word.floor_char_boundary(left));
            kept.push(word);
            break;
        }
        left -= word.len() + 1;
        kept.push(word);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JobSpec;

    #[test]
    fn names_of_jobs() {
        for good in ["a", "solver-2", "größe", "x.y+z@1%"] {
            assert!(is_job_name(good), "{good}");
        }
        for bad in ["", "12", "a b", "a/b", "a\nb", &"x".repeat(65)] {
            assert!(!is_job_name(bad), "{bad}");
        }
    }

    #[test]
    fn long_command_lines_are_cut() {
        let short = vec!["sort".to_string(), String::new(), "file".to_string()];
        assert_eq!(shortened_command(short.clone()), short);
        let long = shortened_command(std::iter::repeat_n("é".repeat(700), 2000));
        assert!(
            long.iter().map(String::len).sum::<usize>() <= MAX_COMMAND && long.len() == 3,
            "{}",
            long.len()
        );
        assert!(shortened_command(std::iter::repeat_n(String::new(), 1 << 20)).len() <= MAX_COMMAND + 1);
    }

    #[test]
    fn the_longest_text_is_found() {
        let spec = JobSpec { any_of: vec!["x".repeat(9)], ..JobSpec::default() };
        assert_eq!(Request::Register(Box::new(spec)).longest_text(), 9);
        assert_eq!(Request::Pin { what: "12".into(), node: Some("node1".into()) }.longest_text(), 5);
    }
}
