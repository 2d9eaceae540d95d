//! Tells home the names, command lines and groups of guests whose deputies do not have them from birth, and applies
//! the settings that others have given to deputies.

use super::{Host, lock};
use crate::messages::session::ToHome;
use crate::messages::settings::Setting;
use checkpoint::deputy::Appearance;
use linux::proc::{self, status::Stat};
use std::sync::Arc;

/// Fields of `/proc/PID/stat` that change with the appearance: group, session, and the place of the command line.
const FIELDS: [usize; 4] = [5, 6, 48, 49];
/// Most bytes of a command line that home is told.
const LONGEST: usize = 64 << 10;

/// The name of a guest and its [`FIELDS`], as home was last told.
pub(super) type Told = (Vec<u8>, [Option<u64>; 4]);

impl Host {
    /// Tells home of guests that have begun another program, or have changed their name or group.
    pub(super) fn tell_appearances(&mut self) {
        let mut before = std::mem::take(&mut self.appearances);
        let known = lock(&self.wiring.guests).clone();
        let mut changed = Vec::new();
        for (inside, (pid, _)) in known.into_iter().filter(|(_, (_, is_native))| *is_native) {
            let (Ok(mut name), Ok(stat)) = (proc::read(pid, "comm"), Stat::read(pid)) else { continue };
            name.pop();
            let now = (name.clone(), FIELDS.map(|field| stat.number(field)));
            if before.remove(&pid).as_ref() != Some(&now) {
                changed.push((inside, pid, name, self.relation_of(pid)));
            }
            self.appearances.insert(pid, now);
        }
        if changed.is_empty() {
            return;
        }
        changed.sort_by_key(|(inside, .., (pgid, _))| inside != pgid);
        let wiring = Arc::clone(&self.wiring);
        // The command line is in the guest's memory, which is locked while the guest waits for some answers of home's.
        let tell = move || {
            for (inside, pid, name, (pgid, sid)) in changed {
                let Ok(mut command) = proc::read(pid, "cmdline") else { continue };
                command.truncate(LONGEST);
                // A lost link is reported by the link itself.
                let _ = wiring.tell(&ToHome::Appears {
                    pid: inside,
                    appearance: Appearance { name, command, pgid, sid },
                });
            }
        };
        if std::thread::Builder::new().name("appearances".into()).spawn(tell).is_err() {
            self.appearances.clear();
        }
    }

    /// Gives a guest a setting of its deputy's.
    pub(super) fn set(&self, inside: i32, setting: &Setting) {
        if let Some(guest) = self.guests.iter().find(|guest| guest.inside == inside)
            && let Err(error) = setting.apply(guest.pid)
        {
            tracing::warn!(pid = inside, ?setting, %error, "a guest does not get what was set for it at home");
        }
    }
}
