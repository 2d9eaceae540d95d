//! Starts a run's first process, with its variables and its files for input and output.

use super::Launcher;
use super::copy::Copy;
use super::place::{Place, own_variables, threads_variable};
use super::spawn::{Child, Plan, Stream};
use crate::link::{Part, Work};
use nix::fcntl::OFlag;
use queue_api::{Dialect, Program, Text, pattern, variables};
use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;

/// The path that a pattern such as `slurm-%j.out` stands for.
fn path_of(work: &Work, part: &Part, name: &Text) -> PathBuf {
    let node = (part.placement.shares[part.share].node.as_str(), 0);
    let values = pattern::Values::of(&part.placement, &work.spec.name, node);
    pattern::expand(name, &values).path().into()
}

/// Renames each of the files `$@` that has contents to `NAME.1`, or to the next free number, and leaves an empty one with its rights.
const SET_ASIDE: &str = r#"for file; do
  [ -f "$file" ] && [ -s "$file" ] || continue
  real=$(realpath -- "$file") || exit
  n=1; while [ -e "$real.$n" ] || [ -L "$real.$n" ]; do n=$((n + 1)); done
  mv -- "$real" "$real.$n" && cp --attributes-only --preserve=mode -- "$real.$n" "$real" || exit
done"#;

/// Keeps a further start of a task from emptying the outputs of the last one. Returns whether it has to append to them for that.
pub async fn keep_outputs(work: &Work, part: &Part) -> bool {
    let launch = &work.launch;
    if part.placement.restarts == 0
        || part.share > 0
        || part.resumes
        || launch.append
        || launch.program == Program::Allocation
    {
        return false;
    }
    let files =
        Vec::from_iter(launch.stderr.iter().chain([&launch.stdout]).map(|name| path_of(work, part, name)));
    let words = ["/bin/sh", "-c", SET_ASIDE, "sh"]
        .map(OsStr::new)
        .into_iter()
        .chain(files.iter().map(|file| file.as_os_str()));
    match Plan::of(&work.owner, words, launch.folder.path()).spawn() {
        Ok(mut child) => child.wait().await.exit.status() != 0,
        Err(_) => true,
    }
}

/// Starts the job's command or script. `appends`: its outputs are not emptied, whatever the job says.
pub fn start(
    launcher: &Launcher,
    place: &Place,
    part: &Part,
    copy: Option<&Copy>,
    appends: bool,
) -> io::Result<Child> {
    let Place { work, group, scratch, .. } = place;
    let (launch, placement) = (&work.launch, &part.placement);
    let (script, host_file) = (Text::from(scratch.script()), Text::from(scratch.host_file()));
    let hosts = (launch.dialect == Dialect::GridEngine).then(|| variables::host_file(placement, &work.spec));
    let (words, text): (Vec<&Text>, _) = match &launch.program {
        Program::Script { interpreter, text, arguments, .. } => {
            (interpreter.iter().chain([&script]).chain(arguments).collect(), Some(text))
        }
        Program::Command(words) => (words.iter().collect(), None),
        Program::Allocation => Default::default(),
    };
    let told = variables::of_task(
        placement,
        &work.spec,
        launch,
        Some(0),
        text.map(|_| &script),
        hosts.as_ref().map(|_| &host_file),
        Some(&scratch.folder.clone().into()),
    );
    let share = &placement.shares[part.share];
    let threads = threads_variable(share);
    let mut own = own_variables(scratch, share);
    own.extend(place.gpu_variables(launcher, share, None));
    own.extend(copy.into_iter().flat_map(Copy::variables));

    let files = [
        (script.path(), text.map(|text| &text.0[..])),
        (host_file.path(), hosts.as_ref().map(String::as_bytes)),
    ];
    let writes = OFlag::O_WRONLY
        | OFlag::O_CREAT
        | OFlag::O_APPEND
        | if launch.append || appends { OFlag::empty() } else { OFlag::O_TRUNC };
    let (stdout, stderr) = (
        path_of(&place.work, part, &launch.stdout),
        launch.stderr.as_ref().map(|name| path_of(&place.work, part, name)),
    );
    let stderr =
        stderr.filter(|stderr| *stderr != stdout).map_or(Stream::Same, |stderr| Stream::File(stderr, writes));
    let stdin = launch.stdin.as_ref().map_or("/dev/null".into(), |name| path_of(&place.work, part, name));
    let plan = Plan {
        group: Some(group),
        tag: Some(place.tag),
        variables: [&threads].into_iter().chain(&launch.environment).chain(&told).chain(&own).collect(),
        waits_for_move: share.node != launcher.node || copy.is_some_and(|copy| copy.address().is_some()),
        umask: launch.umask,
        streams: [Stream::File(stdin, OFlag::O_RDONLY), Stream::File(stdout, writes), stderr],
        makes: [(&*scratch.folder, None)]
            .into_iter()
            .chain(files.into_iter().filter(|(_, bytes)| bytes.is_some()))
            .collect(),
        ..Plan::of(&work.owner, words.into_iter().map(Text::os), launch.folder.path())
    };
    plan.spawn()
}

/// Adds text to the job's errors.
pub async fn tell_user(place: &Place, part: &Part, line: &str) {
    let Work { launch, owner, .. } = &*place.work;
    let errors = path_of(&place.work, part, launch.stderr.as_ref().unwrap_or(&launch.stdout));
    let streams = [
        Stream::Null,
        Stream::File(errors, OFlag::O_WRONLY | OFlag::O_APPEND | OFlag::O_NONBLOCK),
        Stream::Null,
    ];
    let plan = Plan { streams, ..Plan::of(owner, ["echo", line].map(OsStr::new), launch.folder.path()) };
    if let Ok(mut child) = plan.spawn() {
        child.wait().await;
    }
}
