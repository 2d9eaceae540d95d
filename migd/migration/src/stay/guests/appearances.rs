//! Tells home the programs, names, command lines and groups of guests whose deputies do not have them from their fork, and applies
//! the settings that others have given to deputies.

use super::Guests;
use checkpoint::deputy::Appearance;
use linux::proc;
use linux::proc::status::Stat;
use std::sync::{Arc, mpsc};
use wire::session::{Program, ToHome};
use wire::settings::Setting;

/// Fields of `/proc/PID/stat` that change with the appearance: group, session, and the place of the command line.
const FIELDS: [usize; 4] = [5, 6, 48, 49];

/// Most bytes of a command line that home is told.
const LONGEST: usize = 64 << 10;

/// A guest as home was last told of it.
#[derive(Clone, PartialEq)]
pub struct KnownAppearance {
    name: Vec<u8>,
    program: Program,
    fields: [Option<u64>; FIELDS.len()],
}

impl KnownAppearance {
    fn of(pid: i32) -> Option<KnownAppearance> {
        let (mut name, stat) = (proc::read(pid, "comm").ok()?, Stat::read(pid).ok()?);
        name.pop();
        let program =
            Program { inode: inode_of_program(pid)?, path: proc::link(proc::live_tid(pid), "exe").ok()? };
        Some(KnownAppearance { name, program, fields: FIELDS.map(|field| stat.number(field)) })
    }

    /// Whether the guest still runs this program.
    pub fn is_run_by(&self, pid: i32) -> bool {
        inode_of_program(pid) == Some(self.program.inode)
    }
}

fn inode_of_program(pid: i32) -> Option<u64> {
    Some(linux::file_identity::of(format!("/proc/{}/exe", proc::live_tid(pid)).as_ref()).ok()?.ino)
}

impl Guests {
    /// Tells home of guests that have begun another program, or have changed their name or group.
    pub fn tell_appearances(&mut self) {
        let mut before = std::mem::take(&mut self.appearances);
        let known = self.stay.guests.lock().clone();
        let mut changed = Vec::new();
        for (inside, (pid, _)) in known.into_iter().filter(|(_, (_, is_local))| *is_local) {
            let Some(now) = KnownAppearance::of(pid) else { continue };
            if before.remove(&pid).as_ref() != Some(&now) {
                changed.push((inside, pid, now.clone(), self.relation_of(pid)));
            }
            self.appearances.insert(pid, now);
        }
        if changed.is_empty() {
            return;
        }
        changed.sort_by_key(|(inside, .., (pgid, _))| inside != pgid);
        let stay = Arc::clone(&self.stay);
        let (done, telling) = mpsc::channel::<()>();
        let earlier = self.telling.replace(telling);
        // The command line is in the guest's memory, which is locked while the guest waits for some answers of home's.
        let tell = move || {
            // The newest report has to come last.
            earlier.inspect(|earlier| _ = earlier.recv());
            for (inside, pid, KnownAppearance { name, program, .. }, (pgid, sid)) in changed {
                let Ok(mut command) = proc::read(pid, "cmdline") else { continue };
                command.truncate(LONGEST);
                let appearance = Appearance { name, command, pgid, sid };
                stay.tell(&ToHome::Runs { pid: inside, program, appearance });
            }
            drop(done);
        };
        if linux::threads::spawn("appearances", tell).is_err() {
            self.appearances.clear();
        }
    }

    /// Gives a guest a setting of its deputy's.
    pub fn set(&self, inside: i32, setting: &Setting) {
        if let Some(guest) = self.known.iter().find(|guest| guest.inside == inside)
            && let Err(error) = setting.apply(guest.pid)
        {
            tracing::warn!(pid = inside, ?setting, %error, "a guest does not get what was set for it at home");
        }
    }
}
