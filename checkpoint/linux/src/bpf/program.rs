//! Assembles the programs that the kernel runs for each thread, mapping or descriptor. They load fields of structures,
//! and write them out as a row of 64-bit words. The instructions are described in
//! Documentation/bpf/standardization/instruction-set.rst.

use super::btf::{Btf, Place};

/// Largest number of words in a row. A row is put together on the program's stack of 512 bytes.
const MAX_WORDS: usize = 60;
pub const R0: u8 = 0;
pub const R1: u8 = 1;
pub const R2: u8 = 2;
pub const R3: u8 = 3;
/// Registers from here to [`PID`] keep their values during calls.
const SEQUENCE: u8 = 6;
const TASK: u8 = 7;
const REGISTERS: u8 = 8;
const PID: u8 = 9;
/// Points to the end of the frame. The stack lies below it.
pub const FRAME: u8 = 10;
pub const LOAD: u8 = 0x61;
pub const LOAD_DOUBLE: u8 = 0x79;
pub const STORE_DOUBLE: u8 = 0x7b;
const STORE_IMMEDIATE: u8 = 0x7a;
pub const MOVE_REGISTER: u8 = 0xbf;
pub const MOVE_IMMEDIATE: u8 = 0xb7;
pub const ADD_IMMEDIATE: u8 = 0x07;
const ADD_REGISTER: u8 = 0x0f;
const SHIFT_LEFT: u8 = 0x67;
const SHIFT_RIGHT: u8 = 0x77;
pub const JUMP_IF_NOT: u8 = 0x55;
pub const JUMP_IF_BELOW: u8 = 0xc5;
const JUMP_IF_NO_MORE: u8 = 0xb5;
pub const CALL: u8 = 0x85;
pub const EXIT: u8 = 0x95;
const PROBE_READ_KERNEL: i32 = 113;
const SEQ_WRITE: i32 = 127;
const D_PATH: i32 = 147;
pub const TASK_PT_REGS: i32 = 175;

/// The source of one word of a row.
#[derive(Debug, Clone, Copy)]
pub enum Field {
    /// A field of `struct task_struct`, given as a path of members. Without this field in the kernel, the program
    /// cannot be assembled.
    Task(&'static [&'static str]),
    /// A field of `struct task_struct` that is 0 on a kernel without it.
    Perhaps(&'static [&'static str]),
    /// Eight bytes at an offset of a member.
    Part(&'static str, u32),
    /// The address of a member.
    Address(&'static str),
    /// A register with which the thread entered the kernel (`struct pt_regs`).
    Register(&'static str),
}

/// Number of nested PID namespaces that a row covers.
pub const LEVELS: usize = 4;
/// Number of words for the PID at the beginning of a row. The first is the depth of the task's PID namespace. For each
/// depth up to [`LEVELS`], the task's number and the address of the namespace follow (`struct upid`). Deeper namespaces
/// are left out.
pub const WORDS_OF_PID: usize = 1 + 2 * LEVELS;

/// Assembles the program for a task. `None` if this kernel lacks a field.
///
/// Pointers are not loaded, but copied by a helper. For each pointer that the verifier learns of, it looks up the type
/// several times by its name, among all types of the kernel (`btf_nested_type_is_trusted`, kernel/bpf/btf.c). This
/// takes 9 ms for a dozen pointers.
pub fn assemble_task(btf: &Btf, fields: &[Field]) -> Option<Vec<u64>> {
    let task = btf.structure("task_struct")?;
    let registers = btf.structure("pt_regs")?;
    let words = WORDS_OF_PID + fields.len();
    if words > MAX_WORDS {
        return None;
    }
    let row = words as i16 * 8;
    // struct bpf_iter__task { struct bpf_iter_meta *meta; struct task_struct *task; }.
    let mut code = begin(TASK, 8)?;
    code.extend([
        instruction(MOVE_REGISTER, R1, TASK, 0, 0),
        instruction(CALL, 0, 0, 0, TASK_PT_REGS),
        instruction(MOVE_REGISTER, REGISTERS, R0, 0, 0),
    ]);
    code.extend(numbers(btf, task, -row)?);
    for (n, field) in (WORDS_OF_PID as i16..).zip(fields) {
        code.extend(word(btf, (task, registers), field, n * 8 - row)?);
    }
    code.extend(write(row));
    code.extend(END);
    Some(code)
}

/// Number of words in a row of [`assemble_security`].
pub const WORDS_OF_SECURITY: usize = 32;

/// Assembles the program that copies the beginning of `task->cred->security`. Each word is copied by itself, as those
/// behind the end of the data may not be readable.
pub fn assemble_security(btf: &Btf) -> Option<Vec<u64>> {
    const POINTER: u8 = PID;
    let row = WORDS_OF_SECURITY as i16 * 8;
    let mut code = begin(TASK, 8)?;
    for (from, structure, member) in [(TASK, "task_struct", "cred"), (POINTER, "cred", "security")] {
        code.extend(copy(-row, 8, from, btf.member(btf.structure(structure)?, member)?.offset));
        code.push(instruction(LOAD_DOUBLE, POINTER, FRAME, -row, 0));
    }
    code.extend((0..row).step_by(8).flat_map(|at| copy(at - row, 8, POINTER, at as u32)));
    code.extend(write(row));
    code.extend(END);
    Some(code)
}

/// Number of pieces in which a thread's kernel stack is copied into its row. If a piece goes beyond the end of the
/// stack, only this piece becomes zeros.
pub const STACK_CHUNKS: usize = 9;
/// Length of a piece, bytes.
pub const STACK_CHUNK: usize = 128;

/// Assembles the program for a task's kernel stack. Its row holds the task's numbers, its state, how often it has gone
/// to sleep, its address, and the stack from the point where the task left the CPU.
pub fn assemble_stack(btf: &Btf) -> Option<Vec<u64>> {
    const STACK: u8 = PID;
    let task = btf.structure("task_struct")?;
    let (words, chunk) = (WORDS_OF_PID as i16 + 3, STACK_CHUNK as i16);
    let row = words * 8;
    let mut code = begin(TASK, 8)?;
    code.extend(numbers(btf, task, -row)?);
    for (n, field) in (WORDS_OF_PID as i16..).zip([Field::Task(&["__state"]), Field::Task(&["nvcsw"])]) {
        code.extend(word(btf, (task, task), &field, n * 8 - row)?);
    }
    code.push(instruction(STORE_DOUBLE, FRAME, TASK, -8, 0));
    code.extend(write(row));
    let pointer = find(btf, task, &["thread", "sp"])?;
    code.push(load(btf.size(pointer.kind)?, STACK, TASK, pointer.offset)?);
    for n in 0..STACK_CHUNKS {
        code.extend(copy(-chunk, chunk.into(), STACK, (n * STACK_CHUNK) as u32));
        code.extend(write(chunk));
    }
    code.extend(END);
    Some(code)
}

/// Assembles the program for a mapping. Its row holds the first address, the address behind the last one, and the
/// flags.
pub fn assemble_mapping(btf: &Btf) -> Option<Vec<u64>> {
    const MAPPING: u8 = TASK;
    let mapping = btf.structure("vm_area_struct")?;
    let row = OF_MAPPING.len() as i16 * 8;
    // struct bpf_iter__task_vma { struct bpf_iter_meta *meta; struct task_struct *task; struct vm_area_struct *vma; }.
    let mut code = begin(MAPPING, 16)?;
    for (n, name) in (0..).zip(OF_MAPPING) {
        let place = btf.member(mapping, name)?;
        code.push(load(btf.size(place.kind)?, R1, MAPPING, place.offset)?);
        code.push(instruction(STORE_DOUBLE, FRAME, R1, n * 8 - row, 0));
    }
    code.extend(write(row));
    code.extend(END);
    Some(code)
}

/// Fields of `struct vm_area_struct` in the row of a mapping.
pub const OF_MAPPING: [&str; 3] = ["vm_start", "vm_end", "vm_flags"];

/// A word in the row of a descriptor. The numbers of the descriptor's task come before these words.
#[derive(Debug, Clone, Copy)]
pub enum OfFile {
    /// The descriptor's number.
    Number,
    /// The address of the open file description.
    File,
    /// 64 bits of the descriptor table's flags for close-on-exec, including the flag of this descriptor.
    CloseOnExec,
    /// Position in the file.
    Position,
    /// `O_*`.
    Flags,
    /// Not 0 if a process gets, or got, signals for events of the file.
    Owner,
    /// The signal for these events, if the kernel keeps it beside the owner.
    Signal,
    /// `st_mode`.
    Mode,
    /// Inode number.
    Inode,
    /// Device that a device file stands for, in the kernel's own form.
    Device,
    /// Write hint of the file.
    Hint,
    /// Not 0 if the file has, or had, a lock.
    Locks,
    /// Device on which the file lies, in the kernel's own form.
    On,
    /// The file system's magic number.
    Magic,
    /// Length of the name that follows, bytes. If it is not positive, no name follows.
    Length,
}

/// Number of words in a row of [`assemble_file`].
pub const WORDS_OF_FILE: usize = WORDS_OF_PID + OfFile::Length as usize + 1;
/// Length of the longest name in a row, with its NUL: the rest of the program's stack.
const LONGEST_NAME: i16 = 512 - WORDS_OF_FILE as i16 * 8;

/// Register with the open file description.
const FILE: u8 = REGISTERS;

/// Assembles the program for a descriptor. Its row holds the words of [`OfFile`], and then the name that `/proc/PID/fd`
/// shows.
pub fn assemble_file(btf: &Btf) -> Option<Vec<u64>> {
    /// Register with the address of the structure that is being read.
    const AT: u8 = PID;
    const ROW: i16 = WORDS_OF_FILE as i16 * 8 + LONGEST_NAME;
    let slot = |what: OfFile| (WORDS_OF_PID as i16 + what as i16) * 8 - ROW;
    let follow = |what: OfFile| instruction(LOAD_DOUBLE, AT, FRAME, slot(what), 0);
    let value = |what: OfFile, from: u8, structure: u32, path: &[&str]| {
        let place = find(btf, structure, path)?;
        let size = btf.size(place.kind).filter(|&size| size <= 8)?;
        let mut code = vec![instruction(STORE_IMMEDIATE, FRAME, 0, slot(what), 0)];
        code.extend(copy(slot(what), size as i32, from, place.offset));
        Some(code)
    };
    let [task, file, inode] = ["task_struct", "file", "inode"].map(|name| btf.structure(name));
    let (task, file, inode) = (task?, file?, inode?);
    let mut code = begin_file(btf, task, ROW)?;

    // task->files->fdt->close_on_exec[number / 64].
    let flags = OfFile::CloseOnExec;
    code.extend(value(flags, TASK, task, &["files"])?);
    code.push(follow(flags));
    code.extend(value(flags, AT, btf.structure("files_struct")?, &["fdt"])?);
    code.push(follow(flags));
    code.extend(value(flags, AT, btf.structure("fdtable")?, &["close_on_exec"])?);
    code.push(follow(flags));
    code.extend([
        instruction(LOAD_DOUBLE, TASK, FRAME, slot(OfFile::Number), 0),
        instruction(SHIFT_RIGHT, TASK, 0, 0, 6),
        instruction(SHIFT_LEFT, TASK, 0, 0, 3),
        instruction(ADD_REGISTER, AT, TASK, 0, 0),
    ]);
    code.extend(copy(slot(flags), 8, AT, 0));

    code.extend(value(OfFile::Position, FILE, file, &["f_pos"])?);
    code.extend(value(OfFile::Flags, FILE, file, &["f_flags"])?);
    code.push(instruction(STORE_IMMEDIATE, FRAME, 0, slot(OfFile::Signal), 0));
    if btf.pointed(btf.member(file, "f_owner")?.kind).is_some() {
        // The kernel allocates the owner when one is set for the first time (Linux 6.12 and later).
        code.extend(value(OfFile::Owner, FILE, file, &["f_owner"])?);
    } else {
        code.extend(value(OfFile::Owner, FILE, file, &["f_owner", "pid"])?);
        code.extend(value(OfFile::Signal, FILE, file, &["f_owner", "signum"])?);
    }

    code.extend(value(OfFile::Inode, FILE, file, &["f_inode"])?);
    code.push(follow(OfFile::Inode));
    code.extend(value(OfFile::Mode, AT, inode, &["i_mode"])?);
    code.extend(value(OfFile::Inode, AT, inode, &["i_ino"])?);
    code.extend(value(OfFile::Device, AT, inode, &["i_rdev"])?);
    code.extend(value(OfFile::Hint, AT, inode, &["i_write_hint"])?);
    code.extend(value(OfFile::Locks, AT, inode, &["i_flctx"])?);

    let system = btf.structure("super_block")?;
    code.extend(value(OfFile::Magic, AT, inode, &["i_sb"])?);
    code.push(follow(OfFile::Magic));
    code.extend(value(OfFile::On, AT, system, &["s_dev"])?);
    code.extend(value(OfFile::Magic, AT, system, &["s_magic"])?);

    code.extend(write_with_name(btf.member(file, "f_path")?.offset, slot(OfFile::Length), ROW));
    code.extend(END);
    Some(code)
}

/// Number of words in a row of [`assemble_holder`]: the numbers of a task, a descriptor, and the address of its open
/// file description.
pub const WORDS_OF_HOLDER: usize = WORDS_OF_PID + 2;

/// Assembles the program for a descriptor of which only the open file description matters.
pub fn assemble_holder(btf: &Btf) -> Option<Vec<u64>> {
    const ROW: i16 = WORDS_OF_HOLDER as i16 * 8;
    let mut code = begin_file(btf, btf.structure("task_struct")?, ROW)?;
    code.extend(write(ROW));
    code.extend(END);
    Some(code)
}

/// Loads a descriptor and its task, and puts the first words of a row into their slots.
fn begin_file(btf: &Btf, task: u32, row: i16) -> Option<Vec<u64>> {
    let number = WORDS_OF_PID as i16 * 8 - row;
    // struct bpf_iter__task_file { struct bpf_iter_meta *meta; struct task_struct *task; u32 fd; struct file *file; },
    // eight bytes for each member.
    let mut code = vec![load(8, FILE, R1, 24)?, load(4, PID, R1, 16)?];
    code.extend(begin(TASK, 8)?);
    code.extend([
        instruction(JUMP_IF_NOT, FILE, 0, 2, 0),
        instruction(MOVE_IMMEDIATE, R0, 0, 0, 0),
        instruction(EXIT, 0, 0, 0, 0),
        instruction(STORE_DOUBLE, FRAME, PID, number, 0),
        instruction(STORE_DOUBLE, FRAME, FILE, number + 8, 0),
    ]);
    code.extend(numbers(btf, task, -row)?);
    Some(code)
}

/// Puts the name of a file behind its row, and writes out the row with as much of the name as there is. `path` is the
/// offset of the file's `struct path`.
fn write_with_name(path: u32, length: i16, row: i16) -> [u64; 17] {
    const WRITTEN: u8 = PID;
    [
        instruction(MOVE_REGISTER, R1, FILE, 0, 0),
        instruction(ADD_IMMEDIATE, R1, 0, 0, path as i32),
        instruction(MOVE_REGISTER, R2, FRAME, 0, 0),
        instruction(ADD_IMMEDIATE, R2, 0, 0, -i32::from(LONGEST_NAME)),
        instruction(MOVE_IMMEDIATE, R3, 0, 0, LONGEST_NAME.into()),
        instruction(CALL, 0, 0, 0, D_PATH),
        instruction(STORE_DOUBLE, FRAME, R0, length, 0),
        instruction(MOVE_REGISTER, WRITTEN, R0, 0, 0),
        // An error counts as a name without length, and so does a length beyond the buffer. The verifier demands this
        // limit.
        instruction(JUMP_IF_BELOW, WRITTEN, 0, 1, 1),
        instruction(JUMP_IF_NO_MORE, WRITTEN, 0, 1, LONGEST_NAME.into()),
        instruction(MOVE_IMMEDIATE, WRITTEN, 0, 0, 0),
        instruction(MOVE_REGISTER, R1, SEQUENCE, 0, 0),
        instruction(MOVE_REGISTER, R2, FRAME, 0, 0),
        instruction(ADD_IMMEDIATE, R2, 0, 0, -i32::from(row)),
        instruction(MOVE_REGISTER, R3, WRITTEN, 0, 0),
        instruction(ADD_IMMEDIATE, R3, 0, 0, i32::from(row - LONGEST_NAME)),
        instruction(CALL, 0, 0, 0, SEQ_WRITE),
    ]
}

/// Loads the object that the program runs for, from this place in the program's context. At the end of the iteration
/// there is no object, and the program returns. The context begins with a struct bpf_iter_meta *, and that with a
/// struct seq_file * (include/linux/bpf.h).
fn begin(object: u8, place: u32) -> Option<Vec<u64>> {
    Some(vec![
        load(8, object, R1, place)?,
        load(8, SEQUENCE, R1, 0)?,
        instruction(JUMP_IF_NOT, object, 0, 2, 0),
        instruction(MOVE_IMMEDIATE, R0, 0, 0, 0),
        instruction(EXIT, 0, 0, 0, 0),
        load(8, SEQUENCE, SEQUENCE, 0)?,
    ])
}

/// Writes out the last `bytes` bytes below the end of the frame.
fn write(bytes: i16) -> [u64; 5] {
    [
        instruction(MOVE_REGISTER, R1, SEQUENCE, 0, 0),
        instruction(MOVE_REGISTER, R2, FRAME, 0, 0),
        instruction(ADD_IMMEDIATE, R2, 0, 0, -i32::from(bytes)),
        instruction(MOVE_IMMEDIATE, R3, 0, 0, bytes.into()),
        instruction(CALL, 0, 0, 0, SEQ_WRITE),
    ]
}

/// The end of a program. The kernel goes on with the next object.
const END: [u64; 2] = [instruction(MOVE_IMMEDIATE, R0, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)];

/// Puts the value of a field into its slot, at an offset from the end of the frame.
fn word(btf: &Btf, (task, registers): (u32, u32), field: &Field, slot: i16) -> Option<Vec<u64>> {
    let mut code = Vec::new();
    match *field {
        Field::Task(path) => {
            let place = find(btf, task, path)?;
            if btf.pointed(place.kind).is_some() {
                return Some(copy(slot, 8, TASK, place.offset).to_vec());
            }
            code.push(load(btf.size(place.kind)?, R1, TASK, place.offset)?);
        }
        Field::Perhaps(path) => match find(btf, task, path) {
            Some(_) => return word(btf, (task, registers), &Field::Task(path), slot),
            None => code.push(instruction(MOVE_IMMEDIATE, R1, 0, 0, 0)),
        },
        Field::Part(name, part) => {
            let place = btf.member(task, name)?;
            btf.size(place.kind).filter(|&size| part + 8 <= size)?;
            return Some(copy(slot, 8, TASK, place.offset + part).to_vec());
        }
        Field::Address(name) => {
            code.push(instruction(MOVE_REGISTER, R1, TASK, 0, 0));
            code.push(instruction(
                ADD_IMMEDIATE,
                R1,
                0,
                0,
                i32::try_from(btf.member(task, name)?.offset).ok()?,
            ));
        }
        Field::Register(name) => {
            let place = btf.member(registers, name)?;
            code.push(load(btf.size(place.kind)?, R1, REGISTERS, place.offset)?);
        }
    }
    code.push(instruction(STORE_DOUBLE, FRAME, R1, slot, 0));
    Some(code)
}

/// Finds a field by a path of members.
pub fn find(btf: &Btf, structure: u32, path: &[&str]) -> Option<Place> {
    let (name, rest) = path.split_last()?;
    let (mut structure, mut offset) = (structure, 0);
    for name in rest {
        let place = btf.member(structure, name)?;
        (structure, offset) = (place.kind, offset + place.offset);
    }
    let place = btf.member(structure, name)?;
    Some(Place { offset: offset + place.offset, ..place })
}

/// Copies `task->thread_pid->level`, and the beginning of `numbers`, to the first words of a row.
fn numbers(btf: &Btf, task: u32, slot: i16) -> Option<Vec<u64>> {
    let (pid, upid) = (btf.structure("pid")?, btf.structure("upid")?);
    let (level, numbers) = (btf.member(pid, "level")?, btf.member(pid, "numbers")?);
    let as_known = btf.size(level.kind) == Some(4) && btf.size(upid) == Some(16);
    if !as_known || btf.member(upid, "nr")?.offset != 0 {
        return None;
    }
    let mut code = copy(slot, 8, TASK, btf.member(task, "thread_pid")?.offset).to_vec();
    code.push(instruction(LOAD_DOUBLE, PID, FRAME, slot, 0));
    code.push(instruction(STORE_IMMEDIATE, FRAME, 0, slot, 0));
    code.extend(copy(slot, 4, PID, level.offset));
    code.extend(copy(slot + 8, 16 * LEVELS as i32, PID, numbers.offset));
    Some(code)
}

/// Copies bytes from the address in a register into a slot. If they cannot be read, the slot gets zeros.
fn copy(slot: i16, bytes: i32, from: u8, offset: u32) -> [u64; 6] {
    [
        instruction(MOVE_REGISTER, R1, FRAME, 0, 0),
        instruction(ADD_IMMEDIATE, R1, 0, 0, slot.into()),
        instruction(MOVE_IMMEDIATE, R2, 0, 0, bytes),
        instruction(MOVE_REGISTER, R3, from, 0, 0),
        instruction(ADD_IMMEDIATE, R3, 0, 0, offset as i32),
        instruction(CALL, 0, 0, 0, PROBE_READ_KERNEL),
    ]
}

/// Loads a number of 1, 2, 4 or 8 bytes. `None` for other sizes, and for an offset that does not fit into the
/// instruction.
fn load(size: u32, to: u8, from: u8, offset: u32) -> Option<u64> {
    let code = match size {
        1 => LOAD | 0x10,
        2 => LOAD | 0x08,
        4 => LOAD,
        8 => LOAD | 0x18,
        _ => return None,
    };
    Some(instruction(code, to, from, i16::try_from(offset).ok()?, 0))
}

/// `struct bpf_insn`.
pub const fn instruction(code: u8, to: u8, from: u8, offset: i16, value: i32) -> u64 {
    code as u64
        | (to as u64) << 8
        | (from as u64) << 12
        | (offset as u16 as u64) << 16
        | (value as u32 as u64) << 32
}
