//! Takes the last looks at a frozen family at the same time: with few dirty pages, the time goes into the page tables.
//!
//! The pages take the page streams. Most were dirty in the round before too, so a slow link carries only their changed parts.

use super::side_by_side::{Part, write_parts};
use checkpoint::image::stream::StreamError;
use checkpoint::live::Contents;
use checkpoint::live::source::{Carried, Sent, Source, SourceError};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use wire::link::ImageWriter;
use wire::page_streams::outbound::Outbound;
use wire::rounds;

/// Contents from which on a thread hands on what it has gathered, bytes. Each time wakes the thread that sends.
const ENOUGH: usize = 128 << 10;

/// Changes of one process that wait for the page streams.
#[derive(Default)]
struct Gathered {
    changes: Vec<Change>,
    contents: Vec<u8>,
}

enum Change {
    /// An address, and the place of its pages among the contents.
    Pages(u64, Range<usize>),
    Void(u64, u64),
}

impl Gathered {
    fn add(&mut self, carried: Carried<'_>) -> io::Result<()> {
        let at = self.contents.len();
        self.changes.push(match carried {
            Carried::Pages(addr, bytes) => {
                self.contents.extend_from_slice(&bytes);
                Change::Pages(addr, at..self.contents.len())
            }
            Carried::Void(start, end) => Change::Void(start, end),
            // The last look compares with no parent.
            Carried::Common(..) => return Err(io::ErrorKind::InvalidInput.into()),
        });
        Ok(())
    }
}

/// Looks at processes, each given with its PID at home. Returns what was sent, by these PIDs. The caller ends the round.
pub fn take(
    out: &mut ImageWriter,
    page_streams: &mut Outbound,
    frozen: Vec<(i32, &mut Source)>,
) -> Result<BTreeMap<i32, Sent>, SourceError> {
    let pulse = out.pulse();
    let send = |(pid, Gathered { changes, contents })| {
        for change in changes {
            match change {
                Change::Pages(addr, place) => {
                    page_streams.data(pid, addr, Contents::Part(&contents[place]), &mut || pulse.beat())?
                }
                Change::Void(start, end) => page_streams.forget(pid, start, end),
            }
        }
        Ok(())
    };
    write_parts(out, frozen, look, send).map_err(StreamError::from)?.into_iter().collect()
}

fn look(
    (pid, source): (i32, &mut Source),
    mut part: &Part<(i32, Gathered)>,
) -> Result<(i32, Sent), SourceError> {
    rounds::round(&mut part, pid)?;
    let mut gathered = Gathered::default();
    let mut carry = |carried: Carried<'_>| {
        if gathered.contents.len() >= ENOUGH {
            part.put_aside((pid, std::mem::take(&mut gathered)))?;
        }
        gathered.add(carried)
    };
    let sent = source.last_by(part, Some(&mut carry))?;
    part.put_aside((pid, gathered)).map_err(StreamError::from)?;
    Ok((pid, sent))
}
