//! Follows the position of an open file that guests share with other processes.
//!
//! The true position is that of home's open file. The host's kernel has one of its own, which lacks the others' reads and writes. Home
//! knows where that one should be. If a request names another offset, a guest has called lseek(2) unseen.

use super::HomeView;
use super::handles::{Handle, Kind, Position};
use crate::proto::fuse::Answer;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use parking_lot::MutexGuard;

impl Handle {
    /// The position in the host's kernel, as far as home knows it. `None`: the position is not shared.
    fn position_away(&self) -> Option<MutexGuard<'_, i64>> {
        let Kind::Regular(Position::Shared(away)) = &self.kind else { return None };
        Some(away.lock())
    }

    /// Notes the position in the host's kernel, which leaves the true one as it is.
    pub(super) fn is_away_at(&self, position: i64) {
        self.position_away().into_iter().for_each(|mut away| *away = position);
    }

    /// Makes up for an lseek(2) by which the host's position has come to be `offset`.
    fn catch_up(&self, away: &mut i64, offset: i64) -> Answer<()> {
        if std::mem::replace(away, offset) != offset {
            lseek(&self.file, offset, Whence::SeekSet)?;
        }
        Ok(())
    }

    /// Reads or writes for a request with this offset. `transfer` gets the offset to use, or none for the file's position.
    /// `is_named`: the request is not meant for the position.
    pub(super) fn transfer(
        &self,
        offset: i64,
        is_named: bool,
        transfer: impl FnOnce(Option<i64>) -> Answer<usize>,
    ) -> Answer<usize> {
        let Some(mut away) = self.position_away().filter(|_| !is_named) else {
            return transfer(Some(offset));
        };
        self.catch_up(&mut away, offset)?;
        let length = transfer(None)?;
        *away = offset.saturating_add(length as i64);
        Ok(length)
    }

    /// The true offset of such a request.
    pub(super) fn start_of(&self, offset: i64, is_named: bool) -> Answer<i64> {
        match self.position_away() {
            Some(away) if !is_named && *away == offset => lseek(&self.file, 0, Whence::SeekCur),
            _ => Ok(offset),
        }
    }

    /// Moves the position behind a copy that has begun at [`Handle::start_of`] the offset.
    pub(super) fn has_copied(&self, offset: i64, start: i64, length: usize) -> Answer<()> {
        if let Some(mut away) = self.position_away().filter(|_| length > 0) {
            lseek(&self.file, start + length as i64, Whence::SeekSet)?;
            *away = offset.saturating_add(length as i64);
        }
        Ok(())
    }
}

impl HomeView {
    /// Notes the position with which guests get the file of a handle.
    pub fn leaves_at(&self, handle: u64, position: u64) {
        self.shared.handles.get(handle).iter().for_each(|handle| handle.is_away_at(position as i64));
    }

    /// Notes that guests change the flags of a handle's file at home.
    pub fn shares_flags(&self, handle: u64) {
        self.shared.handles.get(handle).iter().for_each(|handle| handle.share_flags());
    }

    /// Takes in the position that guests bring home, if others share it.
    pub fn returns_at(&self, handle: u64, position: u64) {
        if let Ok(handle) = self.shared.handles.get(handle)
            && let Some(mut away) = handle.position_away()
        {
            // A position beyond the limit of home's file system is lost.
            let _ = handle.catch_up(&mut away, position as i64);
        }
    }

    /// Makes a guest's lseek(2). `position` is the host's, which has to become the result unless the call only asks.
    pub fn seek(&self, handle: u64, position: i64, offset: i64, whence: i32) -> Answer<i64> {
        const WHENCES: [Whence; 5] =
            [Whence::SeekSet, Whence::SeekCur, Whence::SeekEnd, Whence::SeekData, Whence::SeekHole];
        let handle = self.shared.handles.get(handle)?;
        if (offset, whence) == (0, libc::SEEK_CUR) {
            return handle.start_of(position, false);
        }
        let whence = WHENCES.into_iter().find(|known| *known as i32 == whence).ok_or(Errno::EINVAL)?;
        let mut away = handle.position_away().ok_or(Errno::EBADF)?;
        handle.catch_up(&mut away, position)?;
        *away = lseek(&handle.file, offset, whence)?;
        Ok(*away)
    }
}
