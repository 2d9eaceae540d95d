//! Finds settings of a process that an image does not carry.

use crate::image::ProcessImage;
use crate::inspect::{Blocker, Rules};
use linux::proc::status::Status;

/// Names settings that can be seen without stopping the process.
pub fn outside(status: &Status, blockers: &mut Vec<Blocker>) {
    if status.mask("untag_mask").is_some_and(|mask| mask != u64::MAX) {
        let what = "parts of its addresses are tags (linear address masking), which is not carried".into();
        blockers.push(Blocker { kind: "cpu", what });
    }
}

/// Names settings that only the process itself can tell.
pub fn blockers(image: &ProcessImage, rules: Rules, blockers: &mut Vec<Blocker>) {
    let traits = &image.traits;
    let mut refuse = |kind, what: &str| blockers.push(Blocker { kind, what: what.into() });
    if traits.has_ldt {
        refuse("kernel", "it has a local descriptor table (modify_ldt), which is not carried");
    }
    if traits.has_keyring {
        refuse("identity", "it has keys of its own (a process or thread keyring), which are not carried");
    }
    if image.threads.iter().any(|thread| uses_tiles(&thread.xstate)) {
        refuse("cpu", "it has something in AMX tiles, which is not carried");
    }
    // Executable memory would have to be mapped anew at home, which this setting forbids.
    if traits.mdwe != 0 && rules == Rules::Homed {
        refuse("kernel", "it forbids itself memory that becomes executable (PR_SET_MDWE)");
    }
}

/// Whether components 17 or 18 of the extended state (AMX) are in use, by the first word of the XSAVE header.
fn uses_tiles(xstate: &[u8]) -> bool {
    xstate.get(514).is_some_and(|byte| byte & 0b110 != 0)
}

#[cfg(test)]
mod tests {
    #[test]
    fn tiles() {
        let mut area = vec![0; 576];
        assert!(!super::uses_tiles(&area) && !super::uses_tiles(&area[..512]));
        area[514] = 4;
        assert!(super::uses_tiles(&area));
    }
}
