//! Shields guests whose user has no account on the host from whoever gets their number there.
//!
//! The kernel lets a process trace another one of its user, or follow its links in `/proc`, only if it has all capabilities of
//! that one (ptrace(2), "Ptrace access mode checking"). So these guests get an ambient capability, which their children and
//! programs inherit. It is of no use to them: the kernel sends its audit log only into the first network namespace.

use checkpoint::image::ProcessImage;

/// `CAP_AUDIT_READ` in a set.
pub const CAPABILITY: u64 = 1 << 37;

/// The users whose guests are shielded.
#[derive(Debug, Default)]
pub struct Shield(Vec<u32>);

impl Shield {
    /// Shields the processes of these users, if this program has the capability to give.
    pub fn arrive(images: &mut [ProcessImage], users: &[u32]) -> Shield {
        let own = || linux::proc::status::Status::read(std::process::id() as i32).ok()?.mask("CapPrm");
        if users.is_empty() || own().unwrap_or(0) & CAPABILITY == 0 {
            return Shield::default();
        }
        for image in images.iter_mut().filter(|image| users.contains(&image.creds.owner().0)) {
            image.creds.caps.iter_mut().for_each(|set| *set |= CAPABILITY);
        }
        Shield(users.to_vec())
    }

    /// Takes the capability from a guest that leaves.
    pub fn leave(&self, image: &mut ProcessImage) {
        if self.0.contains(&image.creds.owner().0) {
            let [inheritable, permitted, effective, _bounding, ambient] = &mut image.creds.caps;
            [inheritable, permitted, effective, ambient].into_iter().for_each(|set| *set &= !CAPABILITY);
        }
    }
}
