//! prlimit(2) of another process, which nix lacks.

use nix::errno::Errno;
use nix::sys::resource::Resource;

/// Lowers the soft limit of `pid` to at most `to`.
pub fn lower_soft(pid: i32, resource: Resource, to: u64) -> Result<(), Errno> {
    let (soft, hard) = get(pid, resource as u32)?;
    set(pid, resource as u32, soft.min(to), hard)
}

/// Number of resources that have a limit (`RLIM_NLIMITS`).
pub const LIMITS: u32 = 16;

/// Soft and hard limit of `pid` for a resource.
pub fn get(pid: i32, resource: u32) -> Result<(u64, u64), Errno> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` outlives the call; nothing is set.
    let got = unsafe { libc::prlimit(pid, resource as _, std::ptr::null(), &raw mut limit) };
    Errno::result(got).map(|_| (limit.rlim_cur, limit.rlim_max))
}

/// The soft limit of `pid` for a resource, if it has one. [`get`] needs `CAP_SYS_RESOURCE` for a process of another user.
pub fn soft(pid: i32, resource: u32) -> Option<u64> {
    // Behind the heading, each resource has a line that begins with a name of this width (fs/proc/base.c).
    const NAME: usize = 25;
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    limits.lines().nth(resource as usize + 1)?.get(NAME..)?.split_whitespace().next()?.parse().ok()
}

/// Sets soft and hard limit of `pid` for a resource.
pub fn set(pid: i32, resource: u32, soft: u64, hard: u64) -> Result<(), Errno> {
    let limit = libc::rlimit { rlim_cur: soft, rlim_max: hard };
    // SAFETY: `limit` outlives the call; nothing is asked for.
    let got = unsafe { libc::prlimit(pid, resource as _, &raw const limit, std::ptr::null_mut()) };
    Errno::result(got).map(drop)
}

/// Resources that limit how much a process can map: data, locked memory, address space.
pub const OF_MEMORY: [u32; 3] = [libc::RLIMIT_DATA, libc::RLIMIT_MEMLOCK, libc::RLIMIT_AS];

/// Limits of a process that are lifted while this value lives, as far as this program may lift them. This is for calls
/// that are made in the process, and are not its own.
#[derive(Debug)]
pub struct Lifted {
    pid: i32,
    before: Vec<(u32, u64, u64)>,
}

impl Lifted {
    /// Lifts these limits of a process.
    pub fn of(pid: i32, resources: &[u32]) -> Lifted {
        let lift = |&resource: &u32| {
            let (soft, hard) = get(pid, resource).ok()?;
            if soft == libc::RLIM_INFINITY {
                return None;
            }
            // Going beyond the hard limit needs CAP_SYS_RESOURCE. The number of descriptors also has a limit of its own
            // (`fs.nr_open`).
            let most =
                if resource == libc::RLIMIT_NOFILE { MOST_FILES.max(hard) } else { libc::RLIM_INFINITY };
            set(pid, resource, most, most).or_else(|_| set(pid, resource, hard, hard)).ok()?;
            Some((resource, soft, hard))
        };
        Lifted { pid, before: resources.iter().filter_map(lift).collect() }
    }

    /// Leaves the limits as they are, since they have been set anew meanwhile.
    pub fn are_replaced(mut self) {
        self.before.clear();
    }
}

/// The default value of `fs.nr_open` (fs/file.c).
const MOST_FILES: u64 = 1 << 20;

impl Drop for Lifted {
    fn drop(&mut self) {
        for &(resource, soft, hard) in &self.before {
            // This fails only if the process has ended.
            let _ = set(self.pid, resource, soft, hard);
        }
    }
}

/// Lets this process have as many descriptors as it may.
pub fn raise_files() {
    if let Ok((_, hard)) = nix::sys::resource::getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = nix::sys::resource::setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_lifted_for_a_while() {
        let mut sleeper = std::process::Command::new("sleep").arg("60").spawn().expect("sleep runs");
        let pid = sleeper.id() as i32;
        let (_, hard) = get(pid, libc::RLIMIT_CORE).expect("a limit");
        let low = hard.min(4096);
        set(pid, libc::RLIMIT_CORE, low / 2, hard).expect("set");
        let lifted = Lifted::of(pid, &[libc::RLIMIT_CORE]);
        let meanwhile = get(pid, libc::RLIMIT_CORE).expect("a limit").0;
        drop(lifted);
        let after = get(pid, libc::RLIMIT_CORE);
        let _ = sleeper.kill().and_then(|()| sleeper.wait());
        assert!(meanwhile >= hard);
        assert_eq!(after, Ok((low / 2, hard)));
    }
}
