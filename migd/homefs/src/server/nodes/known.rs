//! Where hosts know a directory to be.

use parking_lot::Mutex;

/// The place at which hosts last found a directory: the number of the directory above it, and its name there.
#[derive(Debug, Default)]
pub struct Known(Mutex<Option<(u64, Vec<u8>)>>);

impl Known {
    /// Records that a host has found the directory at this place.
    pub fn learn(&self, above: u64, name: &[u8]) {
        let mut known = self.0.lock();
        if known.as_ref().is_none_or(|(old, was)| *old != above || was != name) {
            *known = Some((above, name.to_vec()));
        }
    }

    /// Forgets the place, since the host's kernel has dropped the name.
    pub fn forget(&self) {
        *self.0.lock() = None;
    }

    /// Whether hosts last found the directory at this place.
    pub fn is(&self, above: u64, name: &[u8]) -> bool {
        let known = self.0.lock();
        known.as_ref().is_some_and(|(old, was)| *old == above && was == name)
    }
}
