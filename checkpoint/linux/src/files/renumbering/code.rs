//! The code that puts the numbers of a [`Table`](super::Table) into the answers of stat(2). It lies in a page into which
//! [sites](crate::stat_sites) are led.
//!
//! A thread may stand anywhere in the code when its process gets another table. So the memory of a table is never unmapped, and
//! holds its own count of rows; and the call is made again if the generation has changed meanwhile.

use super::ROW;
use crate::stat_sites::{self, ENTRIES, PAGE};

/// The first bytes of the page. Other code needs another text: a process may come with the page of an older release.
pub const MAGIC: &[u8; 16] = b"mos-renumbering1";
/// The place in the page of three words: the generation, the address of the table's memory, and the length of that.
/// The memory begins with the count of rows, in a word of a row's length.
pub const HEADER: usize = ENTRIES - 24;

// r12, r13: device and inode number; rbx: the caller's buffer; rbp: the time of change in it; r14: a row; r15: the generation.
std::arch::global_asm!(
    ".pushsection .rodata.mos_renumbering_code, \"a\"",
    ".globl mos_renumbering_code",
    ".hidden mos_renumbering_code",
    "mos_renumbering_code:",
    ".Lr_page: .zero 16",
    "    lea rsp, [rsp - 128]", // the caller's red zone
    "    push rcx; push rbx; push rbp; push r12; push r13; push r14; push r15; push rax",
    ".Lr_again:",
    "    mov r15, [rip + .Lr_page + {header}]",
    "    mov rax, [rsp]",
    "    syscall",
    "    test rax, rax",
    "    jnz .Lr_out",
    "    cmp dword ptr [rsp], {statx}",
    "    je .Lr_statx",
    "    mov rbx, rsi",
    "    cmp dword ptr [rsp], {fstatat}",
    "    cmove rbx, rdx",
    "    mov r12, [rbx]; mov r13, [rbx + 8]; lea rbp, [rbx + 104]",
    "    call .Lr_show",
    "    mov [rbx], r12; mov [rbx + 8], r13",
    "    jmp .Lr_done",
    // statx(2) has the device in two parts, which makedev(3) joins.
    ".Lr_statx:",
    "    mov rbx, r8",
    "    mov r12d, [rbx + 140]; shr r12d, 8; shl r12d, 12",
    "    or r12d, [rbx + 136]; shl r12d, 8",
    "    or r12b, [rbx + 140]",
    "    mov r13, [rbx + 32]; lea rbp, [rbx + 96]",
    "    call .Lr_show",
    "    mov [rbx + 32], r13",
    "    mov eax, r12d; shr eax, 8; and eax, 0xfff; mov [rbx + 136], eax",
    "    mov eax, r12d; shr eax, 20; shl eax, 8; or al, r12b; mov [rbx + 140], eax",
    ".Lr_done:",
    "    cmp r15, [rip + .Lr_page + {header}]",
    "    jne .Lr_again",
    "    xor eax, eax",
    ".Lr_out:",
    "    pop rcx; pop r15; pop r14; pop r13; pop r12; pop rbp; pop rbx; pop rcx",
    "    lea rsp, [rsp + 128]",
    "    add rcx, 2",
    "    jmp rcx",
    // Does what `Table::shows` does.
    ".Lr_show:",
    "    mov rax, r13",
    "    call .Lr_find",
    "    jz .Lr_device",
    "    mov r12, [r14 + 32]; mov r13, [r14 + 40]",
    "    mov rax, [rbp]; cmp rax, [r14 + 16]; jne .Lr_shown",
    "    mov eax, [rbp + 8]; cmp rax, [r14 + 24]; jne .Lr_shown",
    "    mov rax, [r14 + 48]; mov [rbp], rax",
    "    mov eax, [r14 + 56]; mov [rbp + 8], eax",
    "    ret",
    ".Lr_device:",
    "    xor eax, eax",
    "    call .Lr_find",
    "    jz .Lr_shown",
    "    mov r12, [r14 + 32]",
    ".Lr_shown:",
    "    ret",
    // Searches the row of r12 and rax among the r11 rows from rcx on. The zero flag says that there is none.
    ".Lr_find:",
    "    mov rcx, [rip + .Lr_page + {header} + 8]",
    "    mov r11, [rcx]",
    "    add rcx, {row}",
    ".Lr_halve:",
    "    test r11, r11",
    "    jz .Lr_shown",
    "    mov r14, r11; shr r14, 1; imul r14, r14, {row}; add r14, rcx",
    "    cmp r12, [r14]",
    "    jne .Lr_side",
    "    cmp rax, [r14 + 8]",
    "    jne .Lr_side",
    "    test r14, r14",
    "    ret",
    ".Lr_side:",
    "    jb .Lr_lower",
    "    lea rcx, [r14 + {row}]; dec r11",
    ".Lr_lower:",
    "    shr r11, 1",
    "    jmp .Lr_halve",
    ".org .Lr_page + {header}",
    ".org .Lr_page + {entries}",
    ".popsection",
    header = const HEADER,
    entries = const ENTRIES,
    row = const ROW,
    statx = const libc::SYS_statx,
    fstatat = const libc::SYS_newfstatat,
);

// SAFETY: the section above defines the symbol, with this length, in memory that nobody writes.
unsafe extern "C" {
    #[link_name = "mos_renumbering_code"]
    safe static SHARED: [u8; ENTRIES];
}

/// A page without entries, and without a table.
pub fn new_page() -> [u8; PAGE] {
    stat_sites::new_page(MAGIC, &SHARED)
}

/// The contents of the memory of a table.
pub fn memory_of(table: &super::Table) -> Vec<u8> {
    let (rows, mut count) = (table.encode(), [0; ROW]);
    count[..8].copy_from_slice(&(rows.len() / ROW).to_le_bytes());
    [&count[..], &rows].concat()
}
