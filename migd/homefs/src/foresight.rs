//! Messages by which a host gets answers before its guests ask (`host/foresight.rs`, `home/foresight.rs`).

use crate::abi::{Answer, IN_HEADER, InHeader, Reader, Reply, op};

/// Most questions in a wish.
pub const MOST_QUESTIONS: usize = 8;
/// Most paths in a wish. The answers about them fit into a frame.
pub const MOST_PATHS: usize = 1024;

/// Largest file whose contents come with its open, bytes. The second length is for a wish with a READ. A notice with such a file
/// still fits into a frame.
pub const SMALL: usize = 64 << 10;
pub const MEDIUM: usize = 384 << 10;

/// The opcode and the body of a request that is expected for many files.
pub type Asked = (u32, Vec<u8>);

/// The body of an [`op::FORESEE`]. A guest's whole request may follow, which home answers afterwards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wish {
    /// The folder whose files are wanted; 0: only further folders.
    pub folder: u64,
    /// The position of the first file in the folder's list.
    pub position: u64,
    /// The number of files; 0: only the one that the guest's LOOKUP names.
    pub count: u32,
    /// The number of further folders, in the order of a walk through the tree.
    pub further: u32,
    /// The guest has not been in the folders below this one.
    pub descends: bool,
    /// The wish is the first of a walk.
    pub is_first: bool,
    /// OPENDIR and READDIR are asked of each folder, and the others of what is in it. READ: see [`MEDIUM`]. Home passes
    /// over questions that it does not know.
    pub questions: Vec<Asked>,
    /// Files that are wanted instead of a folder, as they are about to be mapped: their paths, each with a NUL.
    pub paths: Vec<u8>,
}

impl Wish {
    /// Makes the frame, for the user of a guest's request.
    pub fn frame(&self, header: &InHeader, request: &[u8]) -> Vec<u8> {
        let mut out = Reply::empty();
        [self.folder, self.position].into_iter().for_each(|word| out.u64(word));
        [self.count, self.further, self.descends.into(), self.is_first.into()]
            .into_iter()
            .for_each(|word| out.u32(word));
        put_questions(&mut out, &self.questions);
        put_counted(&mut out, &self.paths);
        let len = (IN_HEADER + out.body_len() + request.len()) as u32;
        [&InHeader { len, opcode: op::FORESEE, ..*header }.to_bytes(), out.body(), request].concat()
    }

    /// Reads a wish, and leaves the guest's request.
    pub fn read(r: &mut Reader<'_>) -> Answer<Wish> {
        let (folder, position, count, further) = (r.u64()?, r.u64()?, r.u32()?, r.u32()?);
        let (descends, is_first) = (r.u32()? != 0, r.u32()? != 0);
        let questions = questions(r)?;
        Ok(Wish {
            folder,
            position,
            count,
            further,
            descends,
            is_first,
            questions,
            paths: counted(r)?.to_vec(),
        })
    }

    /// The body of the first question of this kind.
    pub fn asks(&self, opcode: u32) -> Option<&[u8]> {
        self.questions.iter().find(|(kind, _)| *kind == opcode).map(|(_, body)| &body[..])
    }
}

/// The beginning of a [`NOTIFY_FORESEEN`](crate::abi::NOTIFY_FORESEEN), which tells of one folder. [`Record`]s follow.
#[derive(Debug, Clone, Copy)]
pub struct Part {
    /// The user and group for whom the answers hold.
    pub user: (u32, u32),
    pub folder: u64,
    /// The position of the files that are left; 0: there are none.
    pub next: u64,
    /// The number of regular files up to there.
    pub files: u32,
    /// The opcode of the request that has come with the wish, or one of the constants.
    pub cause: u32,
}

impl Part {
    /// The folder is one of [`Wish::further`].
    pub const FURTHER: u32 = 0;
    /// The wish was about one name.
    pub const SINGLE: u32 = u32::MAX;
    /// The wish was about paths.
    pub const PATHS: u32 = u32::MAX - 1;
    /// An earlier job has looked this name up next (`home/trails.rs`).
    pub const TRAIL: u32 = u32::MAX - 2;

    /// Begins the notice.
    pub fn notice(&self) -> Reply {
        let mut out = Reply::empty();
        [self.folder, self.next].into_iter().for_each(|word| out.u64(word));
        [self.user.0, self.user.1, self.files, self.cause].into_iter().for_each(|word| out.u32(word));
        out
    }

    /// Reads the beginning of a notice.
    pub fn read(r: &mut Reader<'_>) -> Answer<Part> {
        Ok(Part {
            folder: r.u64()?,
            next: r.u64()?,
            user: (r.u32()?, r.u32()?),
            files: r.u32()?,
            cause: r.u32()?,
        })
    }
}

/// A question and its answer, which holds until `watched` changes.
///
/// | opcode | the answer, where it is not the kernel's |
/// |---|---|
/// | GETATTR | that of `put_stat` in `home/attributes.rs`. The question has a byte if the file is opened too |
/// | OPEN | the contents follow, unless the file is one of [`Wish::paths`] |
/// | READDIR | flags (u64: [`EXACT`], [`FOR_ALL`]), and the whole list |
#[derive(Debug, Clone, Copy)]
pub struct Record<'a> {
    pub opcode: u32,
    pub node: u64,
    /// The node itself, the folder of a symbolic link, or another number of home's.
    pub watched: u64,
    pub question: &'a [u8],
    /// 0, or a negative errno.
    pub error: i32,
    pub answer: &'a [u8],
}

/// Flag of a list: a name in ASCII that is not in it is missing.
pub const EXACT: u64 = 1;
/// Flag of a list: the host's kernel may remember such a name.
pub const FOR_ALL: u64 = 2;

impl<'a> Record<'a> {
    /// A question that succeeds.
    pub fn of(opcode: u32, node: u64, question: &'a [u8], answer: &'a [u8]) -> Record<'a> {
        Record { opcode, node, watched: node, question, error: 0, answer }
    }

    /// Adds the record to a notice.
    pub fn put(&self, out: &mut Reply) {
        out.u32(self.opcode);
        out.u64(self.node);
        out.u64(self.watched);
        put_counted(out, self.question);
        out.u32(self.error as u32);
        put_counted(out, self.answer);
    }

    /// Reads the next record of a notice.
    pub fn read(r: &mut Reader<'a>) -> Answer<Record<'a>> {
        Ok(Record {
            opcode: r.u32()?,
            node: r.u64()?,
            watched: r.u64()?,
            question: counted(r)?,
            error: r.u32()? as i32,
            answer: counted(r)?,
        })
    }
}

/// Writes questions, behind their number.
pub fn put_questions(out: &mut Reply, questions: &[Asked]) {
    out.u32(questions.len() as u32);
    for (opcode, body) in questions {
        out.u32(*opcode);
        put_counted(out, body);
    }
}

/// Reads such questions.
pub fn questions(r: &mut Reader<'_>) -> Answer<Vec<Asked>> {
    let all = 0..MOST_QUESTIONS.min(r.u32()? as usize);
    all.map(|_| Ok((r.u32()?, counted(r)?.to_vec()))).collect()
}

/// Writes bytes, behind their number.
pub fn put_counted(out: &mut Reply, bytes: &[u8]) {
    out.u32(bytes.len() as u32);
    out.bytes(bytes);
}

/// Reads such bytes.
pub fn counted<'a>(r: &mut Reader<'a>) -> Answer<&'a [u8]> {
    let length = r.u32()?;
    r.bytes(length as usize)
}
