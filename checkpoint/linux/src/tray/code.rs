//! The code by which a process uses its tray. It lies in a page of its own, and a page of the process' own data follows.
//!
//! As for a [board](crate::stat_board::code), one instruction of each *site* is replaced by a jump to an entry in the page. The
//! entry goes on behind the site's `syscall` if the tray has served the call, and else at the `syscall` itself.
//!
//! ```text
//! +0     MAGIC
//! +16    the code that all sites share
//! +2048  one entry for each site
//! +4096  the tray's address; 0: there is none
//! +4104  1 while a thread is in the code. Other threads and handlers of signals ask the kernel meanwhile
//! +4112  the page of the last append's bytes, which is taken to be readable still
//! +4352  a `struct statx`, for which a goroutine's stack has no room
//! ```

use super::{
    CONTENTS, COUNT_BITS, DEVICE, FILE, LENGTH, LOG, LONGEST_APPEND, MOUNT, NODE, OWN_CALL, RING, RING_LEN,
    TAKEN,
};

/// Length of the code's page, and of the data's.
pub const PAGE: usize = 4096;
/// The first bytes of the page. Other code needs another text: a process may come with the page of an older release.
pub const MAGIC: &[u8; 16] = b"mos-tray-code-1\0";
/// Number of bytes up to the end of a `syscall` that tell a site.
pub const SITE_LEN: usize = 13;
const ENTRIES: usize = 2048;
const ENTRY_LEN: usize = 32;
const JUMP: u8 = 0xe9;

// On entry, `rax` is the call's number, and `rcx` the address of the site's `syscall`. Further on, `rbx` is the tray, `r12` the part
// of it that the call concerns, and `rbp` that part's first word as it was at the start. The frame has a `struct file_handle`
// and a mount's id, and behind them the caller's registers.
std::arch::global_asm!(
    ".pushsection .rodata.mos_tray_code, \"a\"",
    ".globl mos_tray_code",
    ".hidden mos_tray_code",
    ".set .Lfd, 32; .set .Lbuffer, 40; .set .Lcount, 48; .set .Lnumber, 104; .set .Lback, 112",
    "mos_tray_code:",
    ".Ltray_page: .zero 16",
    "    mov r11, [rip + .Ltray_page + {page}]",
    "    test r11, r11",
    "    jz .Lpass",
    "    cmp rax, {write}",
    "    je .Lis_write",
    "    cmp rax, {read}",
    "    je .Lis_of_file",
    "    cmp rax, {ioctl}",
    "    jne .Lpass",
    "    cmp esi, {is_terminal}",
    "    jne .Lpass",
    ".Lis_of_file:",
    "    add r11, {file}",
    "    jmp .Lenter",
    ".Lis_write:",
    "    cmp rdx, {longest_append}",
    "    ja .Lpass",
    "    test rdx, rdx",
    "    jz .Lpass",
    "    add r11, {log}",
    ".Lenter:",
    "    cmp qword ptr [r11], 0",
    "    je .Lpass",
    "    test edi, edi", // AT_FDCWD is no descriptor
    "    js .Lpass",
    "    lock bts dword ptr [rip + .Ltray_page + {page} + 8], 0",
    "    jnc .Lsave",
    ".Lpass:",
    "    jmp rcx",
    ".Lsave:",
    "    lea rsp, [rsp - 128]", // the caller's red zone
    "    push rcx; push rax; push r12; push rbp; push rbx; push r10; push r9; push r8; push rdx; push rsi; push rdi",
    "    sub rsp, 32",
    "    mov r12, r11",
    "    mov rbx, r11",
    "    and rbx, -{page}",
    "    mov rbp, [r12]",
    "    test rbp, rbp",
    "    jz .Lleave",
    "    lea rsi, [rip + .Lno_path]",
    "    mov r9d, {own_call}",
    "    cmp eax, {write}",
    "    je .Lappend",
    // Is the descriptor one of that node? FUSE's handles begin with the node's upper half.
    "    mov rdx, rsp",
    "    mov dword ptr [rsp], 12",
    "    lea r10, [rsp + 24]",
    "    mov r8d, {empty_path}",
    "    mov eax, {name_to_handle_at}",
    "    syscall",
    "    test rax, rax",
    "    jnz .Lleave",
    "    mov eax, [rsp + 24]",
    "    cmp eax, [rbx + {mount}]",
    "    jne .Lleave",
    "    mov rax, [rsp + 8]",
    "    rol rax, 32",
    "    cmp rax, [r12 + {node}]",
    "    jne .Lleave",
    "    cmp dword ptr [rsp + .Lnumber], {ioctl}",
    "    je .Lno_terminal",
    // A read moves the position first, and in one step, as others may share it. r10 is that step, and r8 the old position.
    "    mov r10, [r12 + {length}]",
    "    mov rsi, [rsp + .Lcount]",
    "    test rsi, rsi",
    "    js .Lleave",
    "    cmp r10, rsi",
    "    cmova r10, rsi",
    "    mov rsi, r10",
    "    call .Lstep",
    "    test rax, rax",
    "    js .Lleave",
    "    sub rax, r10",
    "    mov r8, rax",
    "    mov rax, [r12 + {length}]",
    "    xor edx, edx",
    "    sub rax, r8",
    "    jle .Lcopied",
    "    cmp rax, r10",
    "    cmova rax, r10",
    "    mov [rsp], rax",
    // A bad buffer is to give EFAULT, and no signal.
    "    mov rdi, [rsp + .Lbuffer]",
    "    lea rsi, [rdi + rax]",
    "    and rdi, -{page}",
    "    sub rsi, rdi",
    "    mov edx, {populate_write}",
    "    mov eax, {madvise}",
    "    syscall",
    "    test rax, rax",
    "    jnz .Lread_there",
    "    mov rdx, [rsp]",
    "    lea rsi, [rbx + r8 + {contents}]",
    "    mov rdi, [rsp + .Lbuffer]",
    "    mov rcx, rdx",
    "    rep movsb",
    ".Lcopied:",
    "    cmp rbp, [r12]",
    "    je .Lwas_read",
    // The file has gone meanwhile, or the buffer is bad.
    ".Lread_there:",
    "    mov rdi, [rsp + .Lfd]",
    "    mov rsi, [rsp + .Lbuffer]",
    "    mov rdx, [rsp + .Lcount]",
    "    xchg r8, r10",
    "    mov eax, {pread}",
    "    syscall",
    "    xchg r8, r10",
    "    mov rdx, rax",
    ".Lwas_read:",
    "    mov [rsp + .Lnumber], rdx",
    "    xor esi, esi",
    "    test rdx, rdx",
    "    cmovg rsi, rdx",
    "    sub rsi, r10",
    "    jz .Lserved",
    "    call .Lstep",
    "    jmp .Lserved",
    // The step fails for a descriptor of O_PATH.
    ".Lno_terminal:",
    "    xor esi, esi",
    "    call .Lstep",
    "    test rax, rax",
    "    js .Lleave",
    "    cmp rbp, [r12]",
    "    jne .Lleave",
    "    mov qword ptr [rsp + .Lnumber], -{no_terminal}",
    "    jmp .Lserved",
    // statx(2) takes half as long as the handle. An inode may have several nodes, which the position tells apart.
    ".Lappend:",
    "    mov edx, {empty_path} | {dont_sync}",
    "    xor r10d, r10d",
    "    lea r8, [rip + .Ltray_page + {page} + 256]",
    "    mov eax, {statx}",
    "    syscall",
    "    test rax, rax",
    "    jnz .Lleave",
    "    mov rax, [r8 + 136]; cmp rax, [r12 + {device}]; jne .Lleave",
    "    mov rax, [r8 + 32]; cmp rax, [r12 + {node}]; jne .Lleave",
    "    mov rax, [r8 + 40]; cmp rax, [r12 + {length}]; jne .Lleave",
    // The buffer lies in one page or two. rt_sigprocmask(2) reads its set before it refuses the way to use it.
    "    mov rsi, [rsp + .Lbuffer]",
    "    mov r8, [rsp + .Lcount]",
    "    lea r8, [rsi + r8 - 1]",
    ".Ltry_page:",
    "    and rsi, -{page}",
    "    cmp rsi, [rip + .Ltray_page + {page} + 16]",
    "    je .Lis_readable",
    "    mov edi, -1",
    "    xor edx, edx",
    "    mov r10d, 8",
    "    mov eax, {sigprocmask}",
    "    syscall",
    "    cmp rax, -{invalid}",
    "    jne .Lleave",
    "    mov [rip + .Ltray_page + {page} + 16], rsi",
    ".Lis_readable:",
    "    test rsi, rsi",
    "    jz .Lleave",
    "    xor rsi, r8",
    "    cmp rsi, {page}",
    "    mov rsi, r8",
    "    jae .Ltry_page",
    // r8 is the number of the log's bytes with these.
    "    mov rsi, [rsp + .Lcount]",
    "    lea r8, [rbp + rsi]",
    "    shl r8, 64 - {count_bits}",
    "    shr r8, 64 - {count_bits}",
    "    mov rax, r8",
    "    sub rax, [r12 + {taken}]",
    "    cmp rax, {ring_len}",
    "    ja .Lleave",
    // Only the open file that has made the last append stands at the end.
    "    call .Lstep",
    "    test rax, rax",
    "    js .Lleave",
    "    add r8, [r12 + {length}]",
    "    cmp rax, r8",
    "    jne .Lstep_back",
    "    mov rdx, [rsp + .Lcount]",
    "    mov eax, ebp",
    "    and eax, {ring_len} - 1",
    "    lea rdi, [rbx + rax + {ring}]",
    "    mov rsi, [rsp + .Lbuffer]",
    "    mov ecx, {ring_len}",
    "    sub ecx, eax",
    "    cmp ecx, edx",
    "    cmova ecx, edx",
    "    sub edx, ecx",
    "    rep movsb",
    "    jz .Lcommit",
    "    lea rdi, [rbx + {ring}]",
    "    mov ecx, edx",
    "    rep movsb",
    // The bytes count from here on, unless the log was closed meanwhile.
    ".Lcommit:",
    "    mov rdx, [rsp + .Lcount]",
    "    lea rcx, [rbp + rdx]",
    "    mov rax, rbp",
    "    lock cmpxchg [r12], rcx",
    "    jne .Lstep_back",
    "    mov [rsp + .Lnumber], rdx",
    ".Lserved:",
    "    add qword ptr [rsp + .Lback], 2",
    ".Lleave:",
    "    mov dword ptr [rip + .Ltray_page + {page} + 8], 0",
    "    add rsp, 32",
    "    pop rdi; pop rsi; pop rdx; pop r8; pop r9; pop r10; pop rbx; pop rbp; pop r12; pop rax; pop rcx",
    "    lea rsp, [rsp + 128]",
    "    jmp rcx",
    ".Lstep_back:",
    "    mov rsi, [rsp + .Lcount]",
    "    neg rsi",
    "    call .Lstep",
    "    jmp .Lleave",
    // Moves the position by rsi. The filter of an older host lets a signal end that call.
    ".Lstep:",
    "    mov edx, {seek_cur}",
    "    mov rdi, [rsp + 8 + .Lfd]",
    "    mov eax, {lseek}",
    "    syscall",
    "    cmp rax, -{interrupted}",
    "    je .Lstep",
    "    ret",
    ".Lno_path: .byte 0",
    ".org .Ltray_page + {entries}",
    ".popsection",
    page = const PAGE,
    entries = const ENTRIES,
    mount = const MOUNT,
    file = const FILE,
    log = const LOG,
    node = const NODE,
    length = const LENGTH,
    taken = const TAKEN,
    device = const DEVICE,
    contents = const CONTENTS,
    ring = const RING,
    ring_len = const RING_LEN,
    count_bits = const COUNT_BITS,
    longest_append = const LONGEST_APPEND,
    own_call = const OWN_CALL,
    read = const libc::SYS_read,
    write = const libc::SYS_write,
    ioctl = const libc::SYS_ioctl,
    pread = const libc::SYS_pread64,
    lseek = const libc::SYS_lseek,
    madvise = const libc::SYS_madvise,
    name_to_handle_at = const libc::SYS_name_to_handle_at,
    is_terminal = const libc::TCGETS,
    empty_path = const libc::AT_EMPTY_PATH,
    seek_cur = const libc::SEEK_CUR,
    statx = const libc::SYS_statx,
    sigprocmask = const libc::SYS_rt_sigprocmask,
    dont_sync = const libc::AT_STATX_DONT_SYNC,
    invalid = const libc::EINVAL,
    populate_write = const libc::MADV_POPULATE_WRITE,
    no_terminal = const libc::ENOTTY,
    interrupted = const libc::EINTR,
);

// SAFETY: the section above defines the symbol, with this length, in memory that nobody writes.
unsafe extern "C" {
    #[link_name = "mos_tray_code"]
    safe static SHARED: [u8; ENTRIES];
}

/// A page without entries.
pub fn new_page() -> [u8; PAGE] {
    let mut page = [0; PAGE];
    page[..ENTRIES].copy_from_slice(&SHARED);
    page[..MAGIC.len()].copy_from_slice(MAGIC);
    page
}

/// The instructions before a `syscall` of a process, in the forms of glibc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// This instruction loads the call's number: as a constant, or (from glibc 2.41 on) from the stack.
    Load([u8; 5]),
    /// A read(2) of glibc 2.36 to 2.40, whose number takes too short an instruction. It begins with a test whether the process has
    /// threads: `cmp byte ptr [rip + THIS], 0; je THREADS; xor eax, eax`.
    Test(i32),
    /// The site jumps into the page at this address.
    Led(u64),
}

impl Site {
    /// Reads the bytes before the address `behind`. `None`: they are no site.
    pub fn read(behind: u64, bytes: [u8; SITE_LEN]) -> Option<Site> {
        const CALLS: [i64; 3] = [libc::SYS_read, libc::SYS_write, libc::SYS_ioctl];
        let led = |end: u64, to| {
            Site::Led(end.wrapping_add_signed(i32::from_le_bytes(to).into()) & !(PAGE as u64 - 1))
        };
        match bytes {
            [0x80, 0x3d, a, b, c, d, 0, 0x74, _, 0x31, 0xc0, 0x0f, 0x05] => {
                Some(Site::Test(i32::from_le_bytes([a, b, c, d])))
            }
            [JUMP, a, b, c, d, _, 0, 0x74, _, 0x31, 0xc0, 0x0f, 0x05] => Some(led(behind - 8, [a, b, c, d])),
            [.., JUMP, a, b, c, d, 0x0f, 0x05] => Some(led(behind - 2, [a, b, c, d])),
            // With the prefix REX.B, the `mov` is to another register.
            [.., before, 0xb8, number, 0, 0, 0, 0x0f, 0x05]
                if before & 0xf1 != 0x41 && CALLS.contains(&number.into()) =>
            {
                Some(Site::Load([0xb8, number, 0, 0, 0]))
            }
            [.., 0x48, 0x8b, 0x44, 0x24, place, 0x0f, 0x05] => {
                Some(Site::Load([0x48, 0x8b, 0x44, 0x24, place]))
            }
            _ => None,
        }
    }

    /// Adds an entry for this site to a page that lies at `at`. Returns the address of the instruction that is to be replaced, and the
    /// jump there. `None`: the page is full or too far away, or the site is led already.
    pub fn add_entry(self, page: &mut [u8; PAGE], at: u64, behind: u64) -> Option<(u64, [u8; 5])> {
        let offset = (ENTRIES..PAGE).step_by(ENTRY_LEN).find(|&offset| page[offset] == 0)?;
        let entry = at + offset as u64;
        let distance =
            |from: u64, to: u64| i32::try_from(to.wrapping_sub(from) as i64).ok().map(i32::to_le_bytes);
        let (first, mut code) = match self {
            Site::Load(load) => (behind - 7, load.to_vec()),
            // The site's own `je` follows the test, and finds the same flags.
            Site::Test(place) => {
                let tested = distance(entry + 7, (behind - 6).wrapping_add_signed(place.into()))?;
                let threads = distance(entry + 13, behind - 6)?;
                (
                    behind - 13,
                    [&[0x80, 0x3d], &tested[..], &[0, 0x0f, 0x84], &threads, &[0x31, 0xc0]].concat(),
                )
            }
            Site::Led(_) => return None,
        };
        // lea rcx, [the site's syscall]; jmp the shared code
        for (operation, to) in [(&[0x48, 0x8d, 0x0d][..], behind - 2), (&[JUMP], at + MAGIC.len() as u64)] {
            code.extend(operation);
            code.extend(distance(entry + code.len() as u64 + 4, to)?);
        }
        let [a, b, c, d] = distance(first + 5, entry)?;
        page[offset..][..code.len()].copy_from_slice(&code);
        Some((first, [JUMP, a, b, c, d]))
    }
}
