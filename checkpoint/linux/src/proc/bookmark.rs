//! The place of a reader in `maps`, `smaps` or `numa_maps`.
//!
//! The kernel goes on by the address of the next mapping (`m_start`, fs/proc/task_mmu.c). The file's position leads into another
//! line as soon as a mapping before it has changed.

use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

/// A place that can be found again in such a file on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark {
    /// The mapping's first address.
    address: u64,
    /// The line among those of the mapping, and the bytes of it that were read.
    line: u32,
    column: u32,
}

impl Bookmark {
    const END: Bookmark = Bookmark { address: u64::MAX, line: 0, column: 0 };

    /// Finds the place of an open file, whose reader stands still and goes on there.
    pub fn of(mut file: &File) -> io::Result<Bookmark> {
        let mut rest = Vec::new();
        file.read_to_end(&mut rest)?;
        let text = whole(file)?;
        let unread = lines(&rest).next().map_or(0, |(_, line)| line.len());
        let read = lines(&text).count().saturating_sub(lines(&rest).count());
        let mark = lines(&text).nth(read).map_or(Bookmark::END, |((address, number), line)| Bookmark {
            address,
            line: number,
            column: line.len().saturating_sub(unread) as u32,
        });
        file.seek(mark.within(&text)).map(|_| mark)
    }

    /// Has an open file go on at this place, or at the next line that it has.
    pub fn go_to(self, mut file: &File) -> io::Result<()> {
        file.seek(self.within(&whole(file)?)).map(drop)
    }

    fn within(self, text: &[u8]) -> SeekFrom {
        let before = lines(text).take_while(|(place, _)| *place < (self.address, self.line));
        let start: usize = before.map(|(_, line)| line.len()).sum();
        let length = lines(&text[start..]).next().map_or(0, |(_, line)| line.len() - 1);
        SeekFrom::Start((start + length.min(self.column as usize)) as u64)
    }
}

fn whole(mut file: &File) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut text)).map(|_| text)
}

/// Each line, with the address of its mapping and its number among the lines of that.
fn lines(text: &[u8]) -> impl Iterator<Item = ((u64, u32), &[u8])> {
    text.split_inclusive(|&byte| byte == b'\n').scan((0, 0), |place, line| {
        let first = line.split(|byte| b"- ".contains(byte)).next()?;
        let address = str::from_utf8(first).ok().and_then(|word| u64::from_str_radix(word, 16).ok());
        *place = address.map_or((place.0, place.1 + 1), |address| (address, 0));
        Some((*place, line))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_reader_goes_on_in_the_same_line_of_another_text() {
        let common = "7000-8000 r--p /lib\nSize: 4 kB\n9000-a000 rw-p\nSize: 4 kB\n";
        let with = |before: &str| {
            let mut file = tempfile::tempfile().expect("a file");
            write!(file, "{before}{common}").expect("written");
            file
        };
        let (mut here, there) = (with("1000-2000 r-xp\n"), with("1000-2000 r-xp /a/name\n3000-4000 ---p\n"));
        for unread in 0..=common.len() {
            here.seek(SeekFrom::End(-(unread as i64))).expect("a place");
            Bookmark::of(&here).and_then(|mark| mark.go_to(&there)).expect("found");
            for file in [&here, &there] {
                assert_eq!(io::read_to_string(file).expect("read"), common[common.len() - unread..]);
            }
        }
    }
}
