//! Reads the parts of a checkpoint as one image ([`crate::image::stream`]), in which each page comes once.
//!
//! A first pass checks the parts, and finds the newest frame of each page. The second one hands these pages on as they are
//! asked for. It has no thread, as a restore forks.

use super::disk::Place;
use super::part::{Head, read_magic};
use super::store::Chain;
use super::{HomeFiles, Nameless};
use crate::image::ProcessImage;
use crate::image::objects::ObjectImage;
use crate::image::stream::{Compress, Item, Options, StreamError, StreamReader, StreamWriter};
use crate::ranges::Ranges;
use std::collections::VecDeque;
use std::io::{self, BufReader, Read};
use std::ops::ControlFlow;
use std::sync::Arc;

/// Reads a part from its beginning, and hashes it.
struct Hashing {
    input: BufReader<Place>,
    hasher: blake3::Hasher,
}

impl Read for Hashing {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(out)?;
        self.hasher.update(&out[..read]);
        Ok(read)
    }
}

impl Hashing {
    fn place(&self) -> Place {
        Place { file: Arc::clone(&self.input.get_ref().file), at: self.hasher.count() }
    }
}

/// The range that a frame of a round covers.
#[derive(Clone, Copy)]
struct FrameRange {
    frame: usize,
    start: u64,
    end: u64,
    is_void: bool,
}

struct Round {
    pid: i32,
    place: Place,
    /// The ranges of the round's frames. [`last_words`] removes those that a later frame covers.
    told: VecDeque<FrameRange>,
}

/// The image of the last part.
struct LastImage {
    place: Place,
    images: Vec<ProcessImage>,
    objects: VecDeque<ObjectImage>,
    carried: Vec<Vec<(u64, u64)>>,
    home_files: Option<HomeFiles>,
}

/// The image of a checkpoint. Its states and objects are those that were checked: a user who changes the files meanwhile
/// changes nothing but contents of memory.
pub struct Merged {
    out: Option<StreamWriter<Vec<u8>>>,
    ready: io::Cursor<Vec<u8>>,
    image: StreamReader<BufReader<Place>>,
    objects: VecDeque<ObjectImage>,
    /// The rounds of each process.
    rounds: Vec<VecDeque<Round>>,
    /// The process whose memory is being handed on.
    process: Option<usize>,
    /// The round that is being read, and the number of its next frame.
    round: Option<(Round, StreamReader<BufReader<Place>>, usize)>,
    /// The item that follows the process' memory in the image: another process, or the end.
    then: Option<Option<usize>>,
}

impl Chain {
    /// The image as it was taken. A guest's files are handles in it.
    pub fn as_taken(&self) -> io::Result<Merged> {
        let (rounds, last) = self.read()?;
        Merged::new(rounds, last, &[]).map_err(io::Error::other)
    }

    /// The image for a restore on its own.
    pub fn standing_alone(&self) -> io::Result<Merged> {
        let (rounds, mut last) = self.read()?;
        let nameless = last.home_files.take().map(|files| files.name_in(&mut last.images));
        Merged::new(rounds, last, &nameless.unwrap_or_default()).map_err(io::Error::other)
    }

    fn read(&self) -> io::Result<(Vec<Round>, LastImage)> {
        let (mut rounds, mut last) = (Vec::new(), None);
        for (at, (entry, file)) in self.0.iter().enumerate() {
            let input = Place { file: Arc::clone(file), at: 0 }.buffered();
            let mut input = Hashing { input, hasher: blake3::Hasher::new() };
            let read = read_part(&mut input, &mut rounds, at + 1 == self.0.len());
            io::copy(&mut input, &mut io::sink())?;
            if input.hasher.finalize().to_hex().as_str() != entry.blake3 {
                let length = input.hasher.count();
                let how = match length == entry.bytes {
                    true => "its checksum is wrong".into(),
                    false => format!("it has {length} bytes instead of {}", entry.bytes),
                };
                return Err(io::Error::other(format!("{} is damaged: {how}", entry.name())));
            }
            last = read.map_err(|error| io::Error::other(format!("{}: {error}", entry.name())))?;
        }
        Ok((rounds, last.ok_or_else(|| io::Error::other("it has no image"))?))
    }
}

fn read_part(
    input: &mut Hashing,
    rounds: &mut Vec<Round>,
    is_last: bool,
) -> Result<Option<LastImage>, StreamError> {
    read_magic(input)?;
    loop {
        match Head::read(input)? {
            Some(Head::Round(pid)) => rounds.push(read_round(input, pid)?),
            Some(Head::Image(carried)) if is_last => return read_image(input, carried).map(Some),
            _ => return Ok(None),
        }
    }
}

fn read_round(input: &mut Hashing, pid: i32) -> Result<Round, StreamError> {
    let mut round = Round { pid, place: input.place(), told: VecDeque::new() };
    let mut frames = StreamReader::of_pages(input)?;
    loop {
        let (start, len, is_void) = match frames.next()? {
            Item::Data { addr, bytes } => (addr, bytes.len() as u64, false),
            Item::Zero { addr, len } => (addr, len, false),
            Item::Same { addr, len } => (addr, len, true),
            _ => return Ok(round),
        };
        round.told.push_back(FrameRange { frame: round.told.len(), start, end: start + len, is_void });
    }
}

fn read_image(input: &mut Hashing, carried: Vec<Vec<(u64, u64)>>) -> Result<LastImage, StreamError> {
    let place = input.place();
    let mut frames = StreamReader::new(&mut *input)?;
    let (images, mut objects) = (frames.states()?, VecDeque::new());
    loop {
        match frames.next()? {
            Item::Object(object) => objects.push_back(*object),
            Item::End => break,
            _ => {}
        }
    }
    let mut home_files = None;
    loop {
        match (Head::read(input)?, &mut home_files) {
            (Some(Head::HomeFiles(files)), None) => home_files = Some(files),
            (Some(Head::HomePipes(pipes)), Some(files)) => files.pipes = pipes,
            (Some(Head::Nameless(one)), Some(files)) => files.nameless.push(one),
            (Some(Head::HomeTerminal(one)), Some(files)) => files.terminals.push(one),
            _ => break,
        }
    }
    Ok(LastImage { place, images, objects, carried, home_files })
}

/// Leaves of the rounds of one process what they are the last to tell of the ranges in `carried`.
fn last_words(mut rounds: Vec<Round>, carried: &[(u64, u64)]) -> VecDeque<Round> {
    let mut open: Ranges = carried.iter().copied().collect();
    for round in rounds.iter_mut().rev() {
        for told in std::mem::take(&mut round.told).into_iter().rev() {
            let parts = open.remove(told.start, told.end);
            for (start, end) in parts.into_iter().rev().filter(|_| !told.is_void) {
                round.told.push_front(FrameRange { start, end, ..told });
            }
        }
    }
    rounds.into_iter().filter(|round| !round.told.is_empty()).collect()
}

impl Merged {
    fn new(mut rounds: Vec<Round>, last: LastImage, nameless: &[Nameless]) -> Result<Merged, StreamError> {
        let mut out = StreamWriter::new(Vec::new(), Options { compress: Compress::Off })?;
        last.images.iter().try_for_each(|image| out.state(image))?;
        for Nameless { image, contents } in nameless {
            out.object(image)?;
            out.data(0, contents)?;
        }
        if !nameless.is_empty() && last.objects.is_empty() {
            out.process(0)?;
        }
        let of_process = |(image, carried): (&ProcessImage, &Vec<(u64, u64)>)| {
            last_words(rounds.extract_if(.., |round| round.pid == image.pid).collect(), carried)
        };
        let rounds = last.images.iter().zip(&last.carried).map(of_process).collect();
        let mut image = StreamReader::new(last.place.buffered())?;
        image.states()?;
        Ok(Merged {
            out: Some(out),
            ready: io::Cursor::default(),
            image,
            process: last.objects.is_empty().then_some(0),
            objects: last.objects,
            rounds,
            round: None,
            then: None,
        })
    }

    /// Reads one frame, and hands on what is wanted of it.
    fn step(&mut self, out: &mut StreamWriter<Vec<u8>>) -> Result<ControlFlow<()>, StreamError> {
        if let Some((round, frames, frame)) = &mut self.round {
            let item = frames.next()?;
            while let Some(FrameRange { start, end, .. }) =
                round.told.front().copied().filter(|told| told.frame == *frame)
            {
                round.told.pop_front();
                match item {
                    Item::Data { addr, bytes } if addr <= start && end <= addr + bytes.len() as u64 => {
                        out.data(start, &bytes[(start - addr) as usize..(end - addr) as usize])?
                    }
                    Item::Zero { .. } => out.zero(start, end - start)?,
                    _ => return Err(changed()),
                }
            }
            *frame += 1;
            self.round.take_if(|(round, ..)| round.told.is_empty());
        } else if let Some(then) = self.then {
            match (self.process.and_then(|index| self.rounds.get_mut(index)?.pop_front()), then) {
                (Some(round), _) => {
                    let frames = StreamReader::of_pages(round.place.clone().buffered())?;
                    self.round = Some((round, frames, 0));
                }
                (None, Some(index)) => {
                    (self.process, self.then) = (then, None);
                    out.process(index)?;
                }
                (None, None) => return Ok(ControlFlow::Break(())),
            }
        } else {
            match self.image.next()? {
                Item::Object(_) => out.object(&self.objects.pop_front().ok_or_else(changed)?)?,
                Item::Data { addr, bytes } => out.data(addr, bytes)?,
                Item::Zero { addr, len } => out.zero(addr, len)?,
                Item::Same { addr, len } => out.same(addr, len)?,
                Item::Process(index) => self.then = Some(Some(index)),
                Item::End => self.then = Some(None),
                Item::State(_) => return Err(changed()),
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

fn changed() -> StreamError {
    io::Error::other("a part has changed while it was read").into()
}

impl Read for Merged {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.ready.position() == self.ready.get_ref().len() as u64 {
            let Some(mut out) = self.out.take() else { return Ok(0) };
            let mut bytes = std::mem::take(&mut self.ready).into_inner();
            bytes.clear();
            match self.step(&mut out).map_err(io::Error::other)? {
                ControlFlow::Continue(()) => {
                    std::mem::swap(&mut bytes, out.output());
                    self.out = Some(out);
                }
                ControlFlow::Break(()) => bytes = out.finish().map_err(io::Error::other)?.0,
            }
            self.ready = io::Cursor::new(bytes);
        }
        self.ready.read(into)
    }
}
