//! A job's script: its text as a shell needs it, its interpreter, and its directives.

use super::options::{Given, Syntax};
use crate::stop::Stop;
use api::{ApiError, ErrorKind, quantity};
use command_line::output;
use queue_api::{Dialect, MAX_SCRIPT, Program, Text};
use std::fs::File;
use std::io::{self, Read};

const UTF8_MARK: &[u8] = "\u{feff}".as_bytes();
const UTF16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// A script that has been read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    text: Vec<u8>,
    /// Absent: it came from standard input, or from an option.
    origin: Option<Text>,
}

/// Whether a file begins with `#!`, in any way in which an editor may have saved that.
pub fn is_script(path: &Text) -> bool {
    let mut start = Vec::new();
    let is_read = path.path().is_file()
        && File::open(path.path()).and_then(|file| file.take(6).read_to_end(&mut start)).is_ok();
    let marks = UTF16_MARKS.iter().chain([&UTF8_MARK]);
    let start = marks.filter_map(|mark| start.strip_prefix(*mark)).next().unwrap_or(&start);
    is_read && start.iter().filter(|byte| **byte != 0).take(2).eq(b"#!")
}

/// The bytes of a file or of standard input, up to one more than a script may have.
pub fn bytes_of(path: Option<&Text>) -> io::Result<Vec<u8>> {
    // A socket cannot be opened by such a name, nor can the pipe of another user.
    let source: Box<dyn Read> = match path.filter(|path| !matches!(&path.0[..], b"-" | b"/dev/stdin")) {
        Some(path) => Box::new(File::open(path.path())?),
        None => Box::new(io::stdin()),
    };
    let mut bytes = Vec::new();
    source.take(MAX_SCRIPT as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
}

impl Script {
    /// Takes a script as it was saved. The byte order mark goes, and so do the carriage returns of Windows.
    pub fn new(bytes: &[u8], origin: Option<&Text>) -> Result<Script, ApiError> {
        let wrong = |why: &str, next| {
            let what = origin.map_or("the script cannot be used".into(), |path| {
                format!("{path} cannot be used as a script")
            });
            Err(output::error(ErrorKind::Usage, &what, why, next))
        };
        let text = bytes.strip_prefix(UTF8_MARK).unwrap_or(bytes);
        let first = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if bytes.len() > MAX_SCRIPT {
            let why = format!("it has more than {}", quantity::bytes(MAX_SCRIPT as u64));
            return wrong(&why, "keep the data in a file of its own");
        } else if UTF16_MARKS.iter().any(|mark| text.starts_with(mark))
            || text.starts_with(b"#\0")
            || text.starts_with(b"\0#")
        {
            return wrong("it is saved as UTF-16", "save it as UTF-8");
        } else if first.contains(&0) {
            return wrong("it is no text", "submit a program as a command: `sbatch --wrap`, or `qsub -b y`");
        } else if text.trim_ascii().is_empty() {
            return wrong("it is empty", "name a script, or send one to standard input");
        } else if first.trim_ascii_end().contains(&b'\r') {
            return wrong("its lines end with carriage returns alone", "save it with the line ends of Unix");
        }
        let lines = text.split_inclusive(|byte| *byte == b'\n');
        // If the first line is one of Unix, carriage returns further on may be data.
        let text = match first.ends_with(b"\r") {
            true => lines.flat_map(without_return).flatten().copied().collect(),
            false => text.into(),
        };
        Ok(Script { text, origin: origin.cloned() })
    }

    /// A script that runs a line of the shell.
    pub fn of_line(line: &[u8]) -> Script {
        Script { text: [b"#!/bin/sh\n", line, b"\n"].concat(), origin: None }
    }

    fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.text.split(|byte| *byte == b'\n')
    }

    /// The words of its `#!` line. As in execve(2), all behind the program is one argument.
    pub fn interpreter(&self) -> Option<Vec<Text>> {
        let line = self.lines().next()?.strip_prefix(b"#!")?.trim_ascii();
        let words = line.splitn(2, u8::is_ascii_whitespace).map(|word| Text(word.trim_ascii().into()));
        (!line.is_empty()).then(|| words.collect())
    }

    /// The options in the lines that begin with `prefix`. Slurm's end at the first command, and Grid Engine's may be anywhere.
    pub fn directives(&self, prefix: &str, syntax: &Syntax) -> Result<Vec<Given>, Stop> {
        let (mut all, is_slurm) = (Vec::new(), syntax.dialect == Dialect::Slurm);
        for (at, line) in self.lines().enumerate() {
            if is_slurm && line.trim_ascii().first().is_some_and(|first| *first != b'#') {
                break;
            }
            let Some(rest) = line.strip_prefix(prefix.as_bytes()).filter(|_| !prefix.is_empty()) else {
                continue;
            };
            // `#$HOME is …` and `#SBATCHED` are comments.
            let is_comment = |next: &u8| next.is_ascii_graphic() && *next != b'-';
            if (if is_slurm { rest } else { rest.trim_ascii() }).first().is_some_and(is_comment) {
                continue;
            }
            let wrong = |why: &str| Stop::Usage(format!("line {} of the script: {why}", at + 1));
            let words =
                shlex::bytes::split(rest.trim_ascii()).ok_or_else(|| wrong("a quote is not closed"))?;
            let read =
                syntax.read(words.into_iter().map(Text)).map_err(|stop| wrong(&stop.in_three_parts().why))?;
            if let Some(word) = read.operands.first() {
                let word = api::shortened(&word.to_string());
                let hint =
                    if word.is_ascii() { "" } else { "; has an editor replaced a dash, a quote or a space?" };
                return Err(wrong(&format!("`{}` is no option{hint}", word.escape_default())));
            }
            all.extend(read.given);
        }
        Ok(all)
    }

    /// What the job runs.
    pub fn into_program(self, interpreter: Vec<Text>, arguments: &[Text]) -> Program {
        let origin = self.origin.map(|path| std::path::absolute(path.path()).map_or(path, Text::from));
        Program::Script { interpreter, text: Text(self.text), arguments: arguments.into(), origin }
    }
}

fn without_return(line: &[u8]) -> [&[u8]; 2] {
    let (line, end) = line.split_at(line.len() - usize::from(line.ends_with(b"\n")));
    [line.strip_suffix(b"\r").unwrap_or(line), end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{grid_engine::qsub, slurm::sbatch};
    use proptest::prelude::*;

    fn directives(text: &str, prefix: &str, syntax: &Syntax) -> String {
        match Script::new(text.as_bytes(), None).expect("a script").directives(prefix, syntax) {
            Ok(all) => {
                Vec::from_iter(all.iter().map(|given| format!("{}={}", given.name, given.value))).join("|")
            }
            Err(stop) => stop.in_three_parts().why,
        }
    }

    #[test]
    fn directives_are_found_where_each_system_looks() {
        let text =
            "#!/bin/sh\n\n#SBATCH -J 'a b' -c2 # it's two\n##SBATCH -H\n#$HOME\nls\n#SBATCH -H\n#$ -N x -cwd";
        assert_eq!(directives(text, "#SBATCH", &sbatch::SYNTAX), "job-name=a b|cpus-per-task=2");
        assert_eq!(directives(text, "#$", &qsub::SYNTAX), "N=x|cwd=");
    }

    #[test]
    fn a_wrong_directive_is_named_with_its_line() {
        for (line, wanted) in
            [("-J 'a", "not closed"), ("\u{2013}H", "an editor"), ("--no", "--no"), ("--bb x", "--bb")]
        {
            let said = directives(&format!("#!/bin/sh\n#SBATCH {line}\n"), "#SBATCH", &sbatch::SYNTAX);
            assert!(said.starts_with("line 2 ") && said.contains(wanted), "{said}");
        }
    }

    #[test]
    fn what_is_no_script_is_refused_with_its_cause() {
        let huge = vec![b'#'; MAX_SCRIPT + 1];
        let cases: [(&[u8], _); 5] = [
            (b"\xff\xfe#\0", "UTF-16"),
            (b"\x7fELF\0", "no text"),
            (b" \n", "empty"),
            (b"#!sh\rls\r", "carriage"),
            (&huge, "4.0 MiB"),
        ];
        for (bytes, cause) in cases {
            assert!(Script::new(bytes, None).expect_err(cause).why.contains(cause), "{cause}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn a_script_from_windows_is_the_same_script(body in "(#SBATCH |[ -~é]{0,9}|\n){0,9}") {
            let unix = format!("#! /usr/bin/env -S bash -e\n{body}");
            let script = Script::new(format!("\u{feff}{}", unix.replace('\n', "\r\n")).as_bytes(), None).expect("read");
            prop_assert_eq!(&script.text, unix.as_bytes());
            prop_assert_eq!(script.interpreter(), Some(vec!["/usr/bin/env".into(), "-S bash -e".into()]));
            let _ = script.directives("#SBATCH", &sbatch::SYNTAX);
        }
    }
}
