//! Memory that a child gets by fork from the task of its parent, in which it was placed ahead.
//!
//! A child that was born during the rounds has most of its pages in common with its parent. Their page tables are copied in a
//! small part of the time that the pages would take, and they stay in common.

use super::Prefill;
use super::told_mappings::{is_private, memory_of};
use crate::image::inherited::outside;
use crate::image::{MmImage, ProcessImage, Vma};
use crate::restore::RestoreError;
use crate::tracee::Tracee;

/// Mappings of a parent's task. Each page that exists in them is that of the frozen parent.
#[derive(Debug, Clone)]
pub struct Heritage(pub(crate) MmImage);

impl Heritage {
    /// Whether a process is a child of another one, and still runs the program that it was forked from.
    pub fn is_for(child: &ProcessImage, parent: &ProcessImage) -> bool {
        child.ppid == parent.pid && child.mm.auxv == parent.mm.auxv && child.mm.exe == parent.mm.exe
    }
}

impl Prefill {
    /// Makes the task ready for a child that keeps its memory. `None`: the last round has not come. The task stands in its stub.
    pub fn heritage(&mut self, tracee: &mut Tracee) -> Result<Option<Heritage>, RestoreError> {
        if !self.whole {
            return Ok(None);
        }
        self.drop_stale(tracee)?;
        let vmas: Vec<Vma> =
            self.vmas.iter().filter(|vma| is_private(vma) && vma.pkey == 0).cloned().collect();
        // The task may have an older version of a page that is kept aside.
        let aside: Vec<(u64, u64)> = self.aside.keys().map(|&at| (at, at + super::PAGE)).collect();
        Ok(Some(Heritage(memory_of(&outside(&vmas, &aside)))))
    }
}
