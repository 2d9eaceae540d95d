//! What a launcher keeps on disk: the ends that the server has not written yet, and the server's [`Mark`].

use super::Launcher;
use crate::link::{Held, Mark};
use machine::files;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::time::Duration;

const ENDS: &str = "ends.json";
const MARK: &str = "mark.json";
/// An end is written when it has waited for so long. A server that is there has it on disk sooner, so short tasks cost no write here.
/// And a shutdown has killed the launcher by then, if it is what has killed the job.
const PATIENCE: Duration = Duration::from_millis(250);

fn read<T: DeserializeOwned + Default>(path: &Path) -> T {
    let read = files::read_json(path);
    read.inspect_err(|error| tracing::error!(%error, path = %path.display(), "it cannot be read"))
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// The last mark that the launcher with this state folder has got.
pub fn read_mark(folder: &Path) -> Mark {
    read(&folder.join(MARK))
}

/// The runs whose ends an earlier launcher could not hand over.
pub fn read_ends(folder: &Path) -> Vec<Held> {
    read(&folder.join(ENDS))
}

impl Launcher {
    /// Returns whether the value is in the file. `for_good`: it has to outlast a loss of power.
    async fn write(&self, name: &str, value: impl Serialize + Send + 'static, for_good: bool) -> bool {
        let (folder, path) = (self.settings.state.clone(), self.settings.state.join(name));
        let write = move || {
            std::fs::create_dir_all(folder)?;
            if for_good {
                files::write_json_for_good(&path, &value)
            } else {
                files::write_json(&path, &value)
            }
        };
        let written = tokio::task::spawn_blocking(write).await.unwrap_or_else(|broken| Err(broken.into()));
        written
            .inspect_err(|error| tracing::debug!(%error, name, "the launcher's file is not written"))
            .is_ok()
    }

    /// Keeps the files up to date. A write that fails is tried again.
    pub(super) async fn keep_files(&self) {
        let (mut serials, mut mark) =
            (Vec::from_iter(self.runs.borrow().keys().copied()), self.mark.borrow().clone());
        loop {
            tokio::time::sleep(PATIENCE).await;
            let has_waited = |slot: &&super::Slot| slot.ended.is_some_and(|at| at.elapsed() >= PATIENCE);
            let present = Vec::from_iter(
                self.runs.borrow().values().filter(has_waited).map(|slot| slot.held.part.serial),
            );
            if present != serials {
                let ends =
                    Vec::from_iter(present.iter().map(|serial| self.runs.borrow()[serial].held.clone()));
                if self.write(ENDS, ends, true).await {
                    serials = present;
                }
            }
            let present = self.mark.borrow().clone();
            if present != mark
                && self.write(MARK, present.clone(), present.numbers_below != mark.numbers_below).await
            {
                mark = present;
            }
        }
    }
}
