//! The contents of staging areas behind the end of an image: one stream of pages for each process whose record says so.
//!
//! They come last so that the processes can run again while they are written.

use super::staging::{BODY, Staging};
use crate::dump::{DumpError, Loader};
use crate::image::ProcessImage;
use crate::image::gpu::GpuImage;
use crate::image::stream::{Item, StreamError, StreamReader, StreamWriter};
use crate::tracee::Memory;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

/// Marks the images' GPU memory as following. Returns the ranges that the images themselves leave out, by their PIDs.
pub fn announce(images: &mut [ProcessImage]) -> BTreeMap<i32, Vec<(u64, u64)>> {
    let mark = |image: &mut ProcessImage| {
        let record = image.supplement.gpu.as_mut()?;
        record.follows = true;
        Some((image.pid, vec![Staging::mapping(record.staging_bytes)]))
    };
    images.iter_mut().filter_map(mark).collect()
}

/// Writes what the driver has staged in a process. `goes_on` may end that with an error.
pub fn write<E: From<DumpError> + From<StreamError>>(
    pid: i32,
    record: &GpuImage,
    out: &mut StreamWriter<impl Write>,
    goes_on: impl Fn() -> Result<(), E>,
) -> Result<(), E> {
    read_ranges(pid, &[(BODY, BODY + record.staged_bytes)], |addr, bytes| {
        goes_on().and_then(|()| Ok(out.data(addr, bytes)?))
    })
}

/// Calls `each` with the contents of ranges of a process' memory, in pieces.
pub(crate) fn read_ranges<E: From<DumpError>>(
    pid: i32,
    ranges: &[(u64, u64)],
    mut each: impl FnMut(u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let memory = Memory::of(pid).map_err(DumpError::from)?;
    std::thread::scope(|scope| {
        let mut loader = Loader::new(scope, &memory);
        ranges.iter().try_for_each(|&(start, end)| loader.add(start, end, &mut each))?;
        loader.finish(&mut each)
    })
}

/// Reads the contents for one record from behind the end of `image`, and calls `each` with those that are not zero.
pub fn read<E: From<StreamError>>(
    record: &GpuImage,
    image: &mut StreamReader<impl Read>,
    mut each: impl FnMut(u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    if !record.follows {
        return Ok(());
    }
    let damaged = || StreamError::Io(io::Error::other("the GPU memory does not match its record"));
    let (mut pages, mut at) = (StreamReader::of_pages(image.input())?, BODY);
    let end = BODY
        .checked_add(record.staged_bytes)
        .filter(|_| record.staged_bytes <= record.staging_bytes)
        .ok_or_else(damaged)?;
    loop {
        match pages.next()? {
            Item::Data { addr, bytes } if addr == at && bytes.len() as u64 <= end - at => {
                each(addr, bytes)?;
                at += bytes.len() as u64;
            }
            Item::Zero { addr, len } if addr == at && len <= end - at => at += len,
            Item::End if at == end => return Ok(()),
            _ => return Err(damaged().into()),
        }
    }
}
