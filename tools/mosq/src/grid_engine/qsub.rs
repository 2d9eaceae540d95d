//! `qsub`: submits a script or a command.

use super::job;
use crate::draft::Draft;
use crate::input::options::{Line, Syntax};
use crate::input::script::{self, Script};
use crate::server;
use crate::stop::{Ending, Stop, tell};
use command_line::output;
use queue_api::{Dialect, Exit, Program, Text};

/// What a directive begins with.
pub const PREFIX: &str = "#$";

pub const SYNTAX: Syntax = Syntax {
    name: "qsub",
    about: "Submit a script to the queue, with Grid Engine's options and #$ lines",
    dialect: Dialect::GridEngine,
    operands: "[SCRIPT] [ARGUMENT]...",
    options: &[
        job::CHANGEABLE,
        job::OPTIONS,
        &[
            ("b=", "y: the operand is a command, and not a script"),
            ("C=", "What directives begin with"),
            ("e=", "The file or folder for standard error"),
            ("i=", "The file for standard input"),
            ("j=", "y: standard error goes to the file of standard output"),
            (
                "o=",
                "The file or folder for standard output, with $JOB_ID $TASK_ID $JOB_NAME $USER $HOME $HOSTNAME",
            ),
            ("S=", "The script's interpreter"),
            ("shell=", "n: start a command without a shell"),
            ("sync=", "y: wait for the job, and end with its status"),
            ("t=", "A task for each index: 1-200, 2-10:2"),
            ("terse", "Print only the job's number"),
            ("verify", "Only check the job"),
            ("w=", "v or p: only check the job"),
        ],
    ],
    harmless: &[job::HARMLESS],
    refused: &[job::REFUSED, "now="],
};

pub fn main(mut line: Line) -> Ending {
    let operands = std::mem::take(&mut line.operands);

    let mut draft = Draft::of_new_job(Dialect::GridEngine)?;
    draft.launch.program = if line.read("b", job::yes)? != Some(true) {
        let path = operands.first();
        let bytes = script::bytes_of(path).map_err(|error| {
            unable(&format!("error opening {}: {error}", path.unwrap_or(&"STDIN".into())))
        })?;
        let script = Script::new(&bytes, path)?;
        let prefix = line.last("C").map_or(PREFIX.into(), |given| given.text());
        line.put_behind(script.directives(&prefix, &SYNTAX)?);
        let interpreter = interpreter(&line, &script);
        script.into_program(interpreter, operands.get(1..).unwrap_or_default())
    } else if operands.is_empty() {
        return Err(Stop::Usage("-b y needs a command".into()));
    } else if line.read("shell", job::yes)? == Some(false) {
        Program::Command(operands.clone())
    } else {
        Program::Command(super::by_shell(line.last("S").map(|given| given.value.clone()), &operands))
    };
    super::begin_at_home(&line, &mut draft);
    let first_word =
        operands.first().and_then(|word| word.0.split(|byte| *byte == b' ' && line.has("b")).next());
    draft.name_after(&first_word.map_or("STDIN".into(), |word| Text(word.into())));
    apply(&line, &mut draft)?;
    if draft.launch.stdout.0.is_empty() {
        draft.launch.stdout = default_file('o', &draft);
    }
    if draft.launch.stderr.is_none() && line.read("j", job::yes)? != Some(true) {
        draft.launch.stderr = Some(default_file('e', &draft));
    }
    draft.launch.append = true;
    submit(&line, draft)
}

/// What runs a script: the shell of `-S`, or that of its first line, or else `/bin/sh`.
pub fn interpreter(line: &Line, script: &Script) -> Vec<Text> {
    line.last("S")
        .map(|given| vec![given.value.clone()])
        .or(script.interpreter())
        .unwrap_or(vec!["/bin/sh".into()])
}

/// Applies the options of a job, but for the jobs for which it waits. It must have a name, as its files may depend on that.
pub fn apply(line: &Line, draft: &mut Draft) -> Result<(), Stop> {
    job::apply(line, draft)?;
    job::export(line, draft);
    let file = |name, letter| line.last(name).map(|given| file(&given.value, letter, draft));
    let (stdin, stdout, stderr) = (file("i", 'i'), file("o", 'o'), file("e", 'e'));
    let is_joined = line.read("j", job::yes)? == Some(true);
    let launch = &mut draft.launch;
    (launch.stdin, launch.stdout, launch.stderr) =
        (stdin, stdout.unwrap_or_default(), stderr.filter(|_| !is_joined));
    Ok(())
}

fn unable(why: &str) -> Stop {
    Stop::Said(1, format!("Unable to run job: {why}\nExiting."))
}

fn submit(line: &Line, mut draft: Draft) -> Ending {
    let is_awaited = line.read("sync", job::yes)? == Some(true);
    let is_check =
        line.has("verify") || line.last("w").is_some_and(|level| matches!(&level.value.0[..], b"v" | b"p"));
    let mut client = server::connect()?;
    draft.spec.after = job::dependencies(line, &mut client)?;
    let answer =
        if is_check { draft.check(&mut client).map(|()| None) } else { draft.submit(&mut client).map(Some) };
    let is_on_one_node = line.has("pe") && draft.spec.resources.ranks.is_none();
    let answer = answer.map_err(|error| match server::unknown_queue(&mut client, &draft.spec) {
        Some(name) => unable(&format!("Job was rejected because job requests unknown queue \"{name}\"")),
        None if is_on_one_node && error.kind == api::ErrorKind::Refused => {
            unable(&format!("{error}\n{}", job::ONE_NODE))
        }
        None => unable(&error.to_string()),
    });
    let Some(job) = answer? else {
        output::line("verification: the queue would accept this job");
        return Ok(0);
    };
    let (kind, id) = match draft.spec.array.as_ref().and_then(|array| array.indices.bounds()) {
        Some((first, last, step)) => ("job-array", format!("{job}.{first}-{last}:{step}")),
        None => ("job", job.to_string()),
    };
    let name = &draft.spec.name;
    output::line(&if line.has("terse") {
        id
    } else {
        format!("Your {kind} {id} (\"{name}\") has been submitted")
    });
    if !is_awaited {
        return Ok(0);
    }
    let ended = client.wait(&server::whole(job))?;
    let id = ended.index().map_or(job.to_string(), |index| format!("{job}.{index}"));
    match ended.exit {
        Some(Exit::Code(0)) => output::line(&format!("Job {id} exited with exit code 0.")),
        Some(Exit::Code(code)) => tell(format!("Job {id} exited with exit code {code}.")),
        Some(Exit::Signal(signal)) => {
            tell(format!(
                "Job {id} exited because of signal SIG{}",
                command_line::signal::name(signal.into())
            ));
        }
        None => tell(format!("Unable to run job {id}")),
    }
    Ok(server::status_of(&ended))
}

fn default_file(letter: char, draft: &Draft) -> Text {
    format!("%x.{letter}%A{}", if draft.spec.array.is_some() { ".%a" } else { "" }).into()
}

/// The pattern for a path with Grid Engine's placeholders. A `%` in it is a letter like any other.
fn file(path: &Text, letter: char, draft: &Draft) -> Text {
    let home = Text::from(std::env::var_os("HOME").unwrap_or_default());
    let home: Vec<u8> = home.0.split(|byte| *byte == b'%').collect::<Vec<_>>().join(&b"%%"[..]);
    let task: &[u8] = if draft.spec.array.is_some() { b"%a" } else { b"undefined" };
    let placeholders: [(&str, &[u8]); 7] = [
        ("%", b"%%"),
        ("$HOME", &home),
        ("$USER", b"%u"),
        ("$JOB_ID", b"%A"),
        ("$JOB_NAME", b"%x"),
        ("$HOSTNAME", b"%N"),
        ("$TASK_ID", task),
    ];
    // A colon at the beginning stands for "on any node".
    let path = path.0.strip_prefix(b":").unwrap_or(&path.0);
    let (mut pattern, mut rest) = match path.strip_prefix(b"~/") {
        Some(rest) => ([&home[..], b"/"].concat(), rest),
        None => (Vec::new(), path),
    };
    while !rest.is_empty() {
        let found = placeholders.iter().find(|(name, _)| rest.starts_with(name.as_bytes()));
        let (length, value) = found.map_or((1, &rest[..1]), |(name, value)| (name.len(), value));
        pattern.extend(value);
        rest = &rest[length..];
    }
    let (user, pattern) = (std::env::var("USER").unwrap_or_default(), Text(pattern));
    let values = queue_api::pattern::Values { name: &draft.spec.name, user: &user, ..Default::default() };
    let is_folder =
        draft.launch.folder.path().join(queue_api::pattern::expand(&pattern, &values).path()).is_dir();
    if is_folder || pattern.0.ends_with(b"/") {
        pattern.path().join(default_file(letter, draft).path()).into()
    } else {
        pattern
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_patterns() {
        let mut draft = Draft::default();
        draft.spec.array = "1-2".parse().ok();
        for (path, wanted) in [
            (":100%j/$JOB_NAME.$JOB_ID.$TASK_ID$X", "100%%j/%x.%A.%a$X"),
            ("/", "/%x.o%A.%a"),
            ("/dev", "/dev/%x.o%A.%a"),
            ("/dev/null", "/dev/null"),
        ] {
            assert_eq!(file(&path.into(), 'o', &draft).to_string(), wanted);
        }
    }
}
