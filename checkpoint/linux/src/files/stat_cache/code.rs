//! The code by which a process asks a stat cache. It lies in a page into which [sites](crate::stat_sites) are led, and the stat
//! cache follows that page. The code goes on behind the site's `syscall` if the stat cache has the answer, and else at it.

use super::{BUCKET_BITS, DEVICES, DIGESTS, MIX, MOUNT, TURN};
use crate::stat_sites::{self, ENTRIES, PAGE};

/// The first bytes of the page. Other code needs another text: a process may come with the page of an older release.
pub const MAGIC: &[u8; 16] = b"mos-stat-board1\0";

// The frame has a `struct statx`, and behind it the turn and the caller's registers.
std::arch::global_asm!(
    ".pushsection .rodata.mos_stat_code, \"a\"",
    ".globl mos_stat_code",
    ".hidden mos_stat_code",
    "mos_stat_code:",
    ".Lpage: .zero 16",
    "    mov r11, [rip + .Lpage + {page} + {turn}]",
    "    test r11, r11",
    "    jnz .Lask",
    "    jmp rcx",
    ".Lask:",
    "    lea rsp, [rsp - 128]", // the caller's red zone
    "    push rcx; push rax; push rdi; push rsi; push rdx; push r10; push r8; push rbx; push r11",
    "    sub rsp, 256",
    // The arguments of statx(2), and the caller's buffer in rbx.
    "    mov rbx, r8",
    "    cmp eax, {statx}",
    "    je .Lcall",
    "    mov rbx, rdx",
    "    mov edx, r10d",
    "    cmp eax, {fstatat}",
    "    je .Lplain",
    "    mov rbx, rsi",
    "    cmp eax, {fstat}",
    "    jne .Lpath",
    "    test edi, edi", // AT_FDCWD is no descriptor
    "    js .Lmiss",
    "    lea rsi, [rip + .Lempty]",
    "    mov edx, {empty_path}",
    "    jmp .Lplain",
    ".Lpath:",
    "    mov rsi, rdi",
    "    mov edi, {cwd}",
    "    xor edx, edx",
    "    cmp eax, {lstat}",
    "    jne .Lplain",
    "    mov edx, {no_follow}",
    ".Lplain:",
    "    or edx, {no_automount}",
    "    mov r10d, {basic}",
    ".Lcall:",
    "    test edx, {force_sync}",
    "    jnz .Lmiss",
    "    or edx, {dont_sync}",
    "    mov r8, rsp",
    "    mov eax, {statx}",
    "    syscall",
    "    cmp rax, -{no_entry}",
    "    je .Lanswer",
    "    test rax, rax",
    "    jnz .Lmiss",
    "    lea r8, [rip + .Lpage + {page}]",
    "    mov rax, [rsp + 136]",
    "    cmp rax, [r8 + {mount}]",
    "    jne .Lmiss",
    // The kernel may not know the time of birth yet.
    "    mov eax, [rsp]",
    "    not eax",
    "    and eax, r10d",
    "    test eax, {birth}",
    "    jnz .Lmiss",
    // The digest: five words from stx_nlink on, and five from stx_ctime on.
    "    movabs rdx, {mix}",
    "    xor eax, eax",
    "    mov ecx, 16",
    ".Lword:",
    "    xor rax, [rsp + rcx]",
    "    imul rax, rdx",
    "    rol rax, 32",
    "    add ecx, 8",
    "    cmp ecx, 56",
    "    jne .Lnext",
    "    mov ecx, 96",
    ".Lnext:",
    "    cmp ecx, 136",
    "    jne .Lword",
    "    imul rax, rdx",
    "    or rax, 1",
    "    mov rcx, rax",
    "    shr rcx, 64 - {bucket_bits}",
    "    shl ecx, 5",
    "    lea rcx, [r8 + rcx + {digests}]",
    "    cmp rax, [rcx]; je .Lfound",
    "    cmp rax, [rcx + 8]; je .Lfound",
    "    cmp rax, [rcx + 16]; je .Lfound",
    "    cmp rax, [rcx + 24]; jne .Lmiss",
    ".Lfound:",
    "    movzx ecx, byte ptr [rsp + 38]",
    "    mov byte ptr [rsp + 38], 0",
    "    shl ecx, 4",
    "    mov rax, [r8 + rcx + {devices}]",
    "    mov [rsp + 136], rax",
    "    mov r10, [r8 + rcx + {devices} + 8]",
    "    mov rax, [rsp + 256]",
    "    cmp rax, [r8 + {turn}]",
    "    jne .Lmiss",
    // A bad buffer is to give EFAULT, and no signal. getcpu(2) tries to write at both of its ends.
    "    mov r8d, 144",
    "    cmp dword ptr [rsp + 312], {statx}",
    "    jne .Ltry",
    "    mov r8d, 256",
    ".Ltry:",
    "    mov rdi, rbx",
    "    lea rsi, [rbx + r8 - 4]",
    "    xor edx, edx",
    "    mov eax, {getcpu}",
    "    syscall",
    "    test rax, rax",
    "    jnz .Lmiss",
    "    cmp r8d, 144",
    "    je .Lstat",
    ".Lcopy:",
    "    mov rcx, [rsp + r8 - 8]",
    "    mov [rbx + r8 - 8], rcx",
    "    sub r8d, 8",
    "    jnz .Lcopy",
    "    jmp .Lanswer",
    // `struct stat` of `struct statx`; rax is 0.
    ".Lstat:",
    "    mov [rbx], r10",                                    // st_dev
    "    mov rcx, [rsp + 32]; mov [rbx + 8], rcx",           // st_ino
    "    mov ecx, [rsp + 16]; mov [rbx + 16], rcx",          // st_nlink
    "    movzx ecx, word ptr [rsp + 28]; mov [rbx + 24], ecx", // st_mode
    "    mov rcx, [rsp + 20]; mov [rbx + 28], rcx",          // st_uid, st_gid
    "    mov [rbx + 36], eax; mov [rbx + 40], rax",          // padding, st_rdev
    "    mov rcx, [rsp + 40]; mov [rbx + 48], rcx",          // st_size
    "    mov ecx, [rsp + 4]; mov [rbx + 56], rcx",           // st_blksize
    "    mov rcx, [rsp + 48]; mov [rbx + 64], rcx",          // st_blocks
    "    mov rcx, [rsp + 64]; mov [rbx + 72], rcx",          // st_atim
    "    mov ecx, [rsp + 72]; mov [rbx + 80], rcx",
    "    mov rcx, [rsp + 112]; mov [rbx + 88], rcx",         // st_mtim
    "    mov ecx, [rsp + 120]; mov [rbx + 96], rcx",
    "    mov rcx, [rsp + 96]; mov [rbx + 104], rcx",         // st_ctim
    "    mov ecx, [rsp + 104]; mov [rbx + 112], rcx",
    "    mov [rbx + 120], rax; mov [rbx + 128], rax; mov [rbx + 136], rax",
    ".Lanswer:",
    "    mov [rsp + 312], rax",
    "    add qword ptr [rsp + 320], 2",
    ".Lmiss:",
    "    add rsp, 264",
    "    pop rbx; pop r8; pop r10; pop rdx; pop rsi; pop rdi; pop rax; pop rcx",
    "    lea rsp, [rsp + 128]",
    "    jmp rcx",
    ".Lempty: .byte 0",
    ".org .Lpage + {entries}",
    ".popsection",
    page = const PAGE,
    entries = const ENTRIES,
    turn = const TURN,
    mount = const MOUNT,
    devices = const DEVICES,
    digests = const DIGESTS,
    bucket_bits = const BUCKET_BITS,
    mix = const MIX,
    statx = const libc::SYS_statx,
    fstatat = const libc::SYS_newfstatat,
    fstat = const libc::SYS_fstat,
    lstat = const libc::SYS_lstat,
    getcpu = const libc::SYS_getcpu,
    cwd = const libc::AT_FDCWD,
    empty_path = const libc::AT_EMPTY_PATH,
    no_follow = const libc::AT_SYMLINK_NOFOLLOW,
    no_automount = const libc::AT_NO_AUTOMOUNT,
    force_sync = const libc::AT_STATX_FORCE_SYNC,
    dont_sync = const libc::AT_STATX_DONT_SYNC,
    basic = const libc::STATX_BASIC_STATS,
    birth = const libc::STATX_BTIME,
    no_entry = const libc::ENOENT,
);

// SAFETY: the section above defines the symbol, with this length, in memory that nobody writes.
unsafe extern "C" {
    #[link_name = "mos_stat_code"]
    safe static SHARED: [u8; ENTRIES];
}

/// A page without entries.
pub fn new_page() -> [u8; PAGE] {
    stat_sites::new_page(MAGIC, &SHARED)
}
