//! Glimpses: answers that come ahead from file systems that cannot be watched, such as NFS (`host/glimpses.rs`, `home/glimpses.rs`).
//!
//! No lease is possible there, so a guest would wait for home at each name of each path. A glimpse has the rest of the path, and
//! what the guest may want next. It counts until home's next word, as nobody on the host can know before that anything has changed.

use crate::abi::{Answer, IN_HEADER, InHeader, Reader, Reply};
use crate::foresight::{Asked, counted, put_counted, put_questions, questions};

/// The first version of the shepherds' protocol that has glimpses.
pub const WITH_GLIMPSES: u32 = 51;
/// A [`Wanted`], and a guest's whole LOOKUP, OPEN or OPENDIR.
pub const GLIMPSE: u32 = 0x4d56_0000;
/// Most names of each kind in a glimpse.
pub const MOST: usize = 128;

/// A folder and a name in it.
pub type Name = (u64, Vec<u8>);

/// The things that a host wants to see.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// A number of the host's, which comes back.
    pub token: u64,
    /// The guest's path behind the name of its LOOKUP.
    pub rest: Vec<u8>,
    /// The folders through which guests have come lately, and the next places of a search.
    pub ways: Vec<Name>,
    /// The files that a walker comes to next.
    pub files: Vec<Name>,
    /// The list of the folder that is opened or has the path's last name, with so many of its files.
    pub list: Option<u32>,
    /// The questions about each file and about the path's end, beside their attributes.
    pub questions: Vec<Asked>,
}

impl Wanted {
    /// Wraps a guest's request.
    pub fn frame(&self, header: &InHeader, request: &[u8]) -> Vec<u8> {
        let mut out = Reply::empty();
        out.u64(self.token);
        put_counted(&mut out, &self.rest);
        for names in [&self.ways, &self.files] {
            out.u32(names.len() as u32);
            for (folder, name) in names {
                out.u64(*folder);
                put_counted(&mut out, name);
            }
        }
        out.u32(self.list.map_or(0, |files| files + 1));
        put_questions(&mut out, &self.questions);
        let len = (IN_HEADER + out.body_len() + request.len()) as u32;
        [&InHeader { len, opcode: GLIMPSE, ..*header }.to_bytes(), out.body(), request].concat()
    }

    /// Reads the wrapping, and leaves the guest's request.
    pub fn read(r: &mut Reader<'_>) -> Answer<Wanted> {
        let names = |r: &mut Reader<'_>| -> Answer<Vec<Name>> {
            (0..MOST.min(r.u32()? as usize)).map(|_| Ok((r.u64()?, counted(r)?.to_vec()))).collect()
        };
        Ok(Wanted {
            token: r.u64()?,
            rest: counted(r)?.to_vec(),
            ways: names(r)?,
            files: names(r)?,
            list: r.u32()?.checked_sub(1),
            questions: questions(r)?,
        })
    }
}

/// The beginning of a glimpse.
#[derive(Debug, Clone, Copy)]
pub struct Head {
    /// The number of the guest's request.
    pub unique: u64,
    /// [`Wanted::token`].
    pub token: u64,
    /// The first so many look-ups are those of the guest's path.
    pub steps: u32,
    /// All records were true in one moment, and home has said nothing since.
    pub is_fresh: bool,
}

impl Head {
    /// Begins the notice.
    pub fn notice(&self) -> Reply {
        let mut out = Reply::empty();
        [self.unique, self.token].into_iter().for_each(|word| out.u64(word));
        [self.steps, self.is_fresh.into()].into_iter().for_each(|word| out.u32(word));
        out
    }

    /// Reads the beginning of a notice.
    pub fn read(r: &mut Reader<'_>) -> Answer<Head> {
        Ok(Head { unique: r.u64()?, token: r.u64()?, steps: r.u32()?, is_fresh: r.u32()? != 0 })
    }
}

/// The names of a path that lead somewhere.
pub fn steps_of(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."))
}
