//! The commands of Slurm and Grid Engine. Each is a link to this program, which tells them apart by the name that it was called by.

use crate::grid_engine::{ROOT_BESIDE, control, qacct, qrsh, qstat, qsub};
use crate::input::options::{Line, Syntax};
use crate::slurm::{SLURM_RELEASE, accounts, sacct, sbatch, scancel, scontrol, sinfo, squeue, srun};
use crate::stop::{Ending, Stop, tell};
use api::{ApiError, ErrorKind};
use command_line::output;
use queue_api::variables::ARCHITECTURE;
use queue_api::{Dialect, Text};
use std::path::Path;
use std::{fs, io};

/// A command: what it takes, what it does, and its exit status for a wrong command line.
pub struct Shim(pub &'static Syntax, fn(Line) -> Ending, u8);

pub const ALL: &[Shim] = &[
    Shim(&sbatch::SYNTAX, sbatch::main, 255),
    Shim(&srun::SRUN, srun::srun, 255),
    Shim(&srun::SALLOC, srun::salloc, 255),
    Shim(&squeue::SYNTAX, squeue::main, 1),
    Shim(&sacct::SYNTAX, sacct::main, 1),
    Shim(&scancel::SYNTAX, scancel::main, 1),
    Shim(&scontrol::SYNTAX, scontrol::main, 1),
    Shim(&sinfo::SYNTAX, sinfo::main, 1),
    Shim(&accounts::SACCTMGR, accounts::main, 1),
    Shim(&accounts::SSHARE, accounts::main, 1),
    Shim(&qsub::SYNTAX, qsub::main, 1),
    Shim(&qstat::SYNTAX, qstat::main, 1),
    Shim(&control::QDEL, control::qdel, 1),
    Shim(&control::QHOLD, control::qhold, 1),
    Shim(&control::QRLS, control::qrls, 1),
    Shim(&control::QALTER, control::qalter, 1),
    Shim(&qacct::SYNTAX, qacct::main, 1),
    Shim(&qrsh::SYNTAX, qrsh::main, 1),
];

impl Shim {
    /// Runs the command, and returns its exit status.
    pub fn run(&self, words: impl Iterator<Item = Text>) -> u8 {
        let Shim(syntax, main, of_usage) = *self;
        let name = syntax.name;
        let ending = syntax.read(words).and_then(|line| {
            if line.has("help") {
                output::raw(&syntax.for_help().render_help().to_string());
            } else if line.has("version") {
                output::line(&format!("slurm {SLURM_RELEASE}"));
            } else {
                return main(line);
            }
            Ok(0)
        });
        let errors =
            |text: &str| Vec::from_iter(text.lines().map(|line| format!("{name}: error: {line}"))).join("\n");
        let (status, text) = match ending {
            Ok(status) => return status,
            Err(Stop::Said(status, text)) => (status, text),
            Err(Stop::Usage(why)) => (of_usage, errors(&why)),
            Err(Stop::Error(error)) => (1, errors(&format!("{error}\n{}", error.next))),
            Err(Stop::Unknown(option)) => {
                let help = if syntax.dialect == Dialect::Slurm { "--help" } else { "-help" };
                (
                    of_usage,
                    format!(
                        "{name}: unrecognized option '{option}'\nTry \"{name} {help}\" for more information"
                    ),
                )
            }
        };
        tell(text);
        status
    }
}

/// Makes the links in a folder, and returns their names. Links to another copy of this program are replaced, and nothing else is.
pub fn link(folder: &Path) -> Result<Vec<&'static str>, ApiError> {
    let failed = |path: &Path, error: io::Error| {
        let what = format!("{} cannot be made", path.display());
        output::error(
            ErrorKind::Failed,
            &what,
            &error.to_string(),
            "name a folder of your own without such commands",
        )
    };
    let program = std::env::current_exe().map_err(|error| failed(folder, error))?;
    let names = Vec::from_iter(ALL.iter().map(|shim| shim.0.name));
    let binaries = folder.join(ROOT_BESIDE).join("bin").join(ARCHITECTURE);
    let links = Vec::from_iter(names.iter().map(|name| folder.join(name)).chain([binaries.join("qrsh")]));
    let is_ours = |link: &Path| fs::read_link(link).is_ok_and(|to| to.file_name() == program.file_name());
    if let Some(taken) = links.iter().find(|link| link.symlink_metadata().is_ok() && !is_ours(link)) {
        return Err(failed(taken, io::Error::other("another file has that name")));
    }
    fs::create_dir_all(&binaries).map_err(|error| failed(folder, error))?;
    for link in &links {
        let removed = if is_ours(link) { fs::remove_file(link) } else { Ok(()) };
        removed
            .and_then(|()| std::os::unix::fs::symlink(&program, link))
            .map_err(|error| failed(link, error))?;
    }
    Ok(names)
}
