//! A page stream on which a target asks for pages that somebody waits for (post-copy).
//!
//! ```text
//! 0..4   PID at home (i32, little-endian)
//! 4..8   number of pages, at most ASKED
//! 8..    the addresses of the pages (u64)
//! ```
//!
//! The answer is a frame of pages ([`super::frame`]): those that were asked for, and pages behind them. It has no pages
//! if the process was killed at the source.

use super::frame::{CONTENTS, Frame, Pages, Reader};
use super::{PAGE, TlsStream};
use std::io::{self, Read, Write};

/// Most pages that are asked for at once.
pub const ASKED: usize = 32;

/// How many bytes in an answer are left for pages that were not asked for. There is always room for all pages
/// that can be asked for at once.
pub fn room(answer: &Pages) -> u64 {
    (CONTENTS - ASKED * PAGE).saturating_sub(answer.contents().len()) as u64
}

/// The target's end, which asks for pages.
pub struct Asking {
    page_stream: TlsStream,
    reader: Reader,
}

impl Asking {
    pub fn new(page_stream: TlsStream) -> io::Result<Asking> {
        Ok(Asking { page_stream, reader: Reader::new()? })
    }

    /// Bytes that have come on this page stream.
    pub fn wire_bytes(&self) -> u64 {
        self.reader.wire_bytes
    }

    /// Asks for pages, at most [`ASKED`], and waits for them.
    pub fn ask(&mut self, pid: i32, pages: &[u64]) -> io::Result<&Pages> {
        let mut question = Vec::with_capacity(8 + pages.len() * 8);
        question.extend_from_slice(&pid.to_le_bytes());
        question.extend_from_slice(&(pages.len() as u32).to_le_bytes());
        pages.iter().for_each(|page| question.extend_from_slice(&page.to_le_bytes()));
        self.page_stream.write_all(&question)?;
        match self.reader.next(&mut self.page_stream)? {
            Some(Frame::Pages) => Ok(&self.reader.pages),
            Some(Frame::End(_)) => Err(io::ErrorKind::InvalidData.into()),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Runs the source's end: answers until the other side has gone. `read` puts a page that was asked for, and
/// more, into the answer.
pub fn answer(
    page_stream: &mut TlsStream,
    mut read: impl FnMut(i32, u64, &mut Pages) -> io::Result<()>,
) -> io::Result<()> {
    let (mut pages, mut head) = (Pages::of(1), Vec::new());
    while let Some((pid, asked)) = question(page_stream)? {
        pages.clear();
        asked.into_iter().try_for_each(|page| read(pid, page, &mut pages))?;
        pages.write(page_stream, &mut head, None)?;
    }
    Ok(())
}

/// Reads the next request: PID and addresses of the pages. `None`: the other side has gone.
fn question(page_stream: &mut TlsStream) -> io::Result<Option<(i32, Vec<u64>)>> {
    let mut head = [0; 8];
    match page_stream.read(&mut head)? {
        0 => return Ok(None),
        n => page_stream.read_exact(&mut head[n..])?,
    }
    let word = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes"));
    let (pid, count) = (word(0) as i32, word(4) as usize);
    if count > ASKED {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut asked = vec![0; count * 8];
    page_stream.read_exact(&mut asked)?;
    let pages = asked.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    Ok(Some((pid, pages.collect())))
}

/// Stands between two hosts: hands on the requests that come by `asks`, and the answers of `answers`, until
/// one of them has gone.
pub fn hand_on(asks: &mut TlsStream, answers: TlsStream) -> io::Result<()> {
    let mut asking = Asking::new(answers)?;
    let mut head = Vec::new();
    while let Some((pid, pages)) = question(asks)? {
        asking.ask(pid, &pages)?.write(asks, &mut head, None)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page_streams::tls::tests::pair;

    #[test]
    fn what_is_asked_for_comes_from_another_host() {
        let ((mut asks, accepted), (answers, mut dialled)) = (pair(), pair());
        let between = std::thread::spawn(move || hand_on(&mut asks, answers));
        let answering = std::thread::spawn(move || {
            answer(&mut dialled, |pid, addr, pages| {
                pages.push(pid, addr, &[(addr >> 12) as u8; PAGE]);
                Ok(())
            })
        });
        let mut asking = Asking::new(accepted).expect("a reader");
        for page in 1..100 {
            let got = asking.ask(7, &[page << 12, (page + 1) << 12]).expect("an answer");
            assert_eq!((got.ranges.len(), got.ranges[0].addr, got.ranges[0].pages), (1, page << 12, 2));
            assert_eq!((got.contents()[0], got.contents()[PAGE]), (page as u8, page as u8 + 1));
        }
        drop(asking);
        answering.join().expect("ends").expect("an end is no error");
        between.join().expect("ends").expect("an end is no error");
    }
}
