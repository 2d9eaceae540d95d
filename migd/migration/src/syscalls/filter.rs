//! The policy as a program for seccomp(2): classic BPF over `struct seccomp_data`.
//!
//! The program looks at the number of the call first, in a binary tree, and at nothing else if the call is
//! not listed. So the kernel knows that such calls are always allowed, and does not run the program for them
//! at all (`seccomp_cache_prepare`, kernel/seccomp.c, since 5.11). Only calls that would be told are compared
//! with the stub's addresses, from where a tracer's injected calls come.
//!
//! The kernel compiles the program for each guest, mostly in its freeze, and needs a microsecond for two instructions.

use super::confined;
use super::policy::{self, MEMORY, Native, RULES, Rule, SPECIAL, When};
use linux::seccomp::{ARCH_X86_64, Call};

/// `struct sock_filter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instruction {
    code: u16,
    jt: u8,
    jf: u8,
    k: u32,
}

const LD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;

const JEQ: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;

const JGE: u16 = (libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K) as u16;

const JGT: u16 = (libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K) as u16;

const JSET: u16 = (libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K) as u16;

const JA: u16 = (libc::BPF_JMP | libc::BPF_JA) as u16;

const AND: u16 = (libc::BPF_ALU | libc::BPF_AND | libc::BPF_K) as u16;

const RET: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

const ALLOW: u32 = 0x7fff_0000;

const NOTIFY: u32 = 0x7fc0_0000;

const ERRNO: u32 = 0x0005_0000;

/// Offsets in `struct seccomp_data`.
const NR: u32 = 0;

const ARCH: u32 = 4;

const IP: u32 = 8;

/// `__X32_SYSCALL_BIT`.
const X32: u32 = 0x4000_0000;

const PAGE: u64 = 4096;

/// Low and high word of an argument.
const fn low(arg: u8) -> u32 {
    16 + 8 * arg as u32
}

const fn high(arg: u8) -> u32 {
    low(arg) + 4
}

/// Types of ioctl(2) requests (bits 8 to 15) that ask what is behind a file: `T` terminal, `f`, `X`, `v` and 0x15
/// file system, 0x12 block device, 0x89 socket; btrfs, FAT, f2fs, bcachefs, Ceph.
const REQUEST_TYPES: [u32; 12] =
    [0x5400, 0x6600, 0x5800, 0x7600, 0x1500, 0x1200, 0x8900, 0x9400, 0x7200, 0xf500, 0xbc00, 0x9700];

/// Requests of these types that are the kernel's own business: FIOCLEX, FIONCLEX. FICLONE and
/// FICLONERANGE fail here: `cp` tries the first for each file, and then has home copy it.
const LOCAL_REQUESTS: [u32; 4] = [0x5451, 0x5450, 0x4004_9409, 0x4020_940d];

/// The filter of a guest with PID `own` whose stub's code page is at `stub`. `native`: answers that the
/// kernel gives here as at home.
pub fn program(own: i32, stub: u64, native: Native) -> Vec<Instruction> {
    assemble(own, &rules(native), Some(stub))
}

/// The filter of a guest that is [`confined`]. It spares no address, as the guest could put code there.
pub fn of_confined(own: i32, native: Native) -> Vec<Instruction> {
    assemble(own, &confined::rules(rules(native)), None)
}

fn rules(native: Native) -> Vec<Rule> {
    RULES.iter().filter_map(|rule| native.narrow(rule)).collect()
}

fn assemble(own: i32, rules: &[Rule], stub: Option<u64>) -> Vec<Instruction> {
    let mut asm = Assembler { code: Vec::new(), own: own as u32 };
    asm.push(LD, 0, 0, ARCH);
    let foreign = asm.far(JEQ, ARCH_X86_64, false);
    asm.push(LD, 0, 0, NR);
    // The number is of the x32 ABI, which no common kernel has.
    asm.push(JGE, 0, 1, X32);
    asm.push(RET, 0, 0, ERRNO | libc::ENOSYS as u32);
    let mut told = Vec::new();
    asm.tree(&spans(rules), &mut told);
    for at in told {
        asm.land(at, asm.code.len());
    }
    if let Some(stub) = stub {
        asm.unless_in_stub(stub);
    }
    asm.land(foreign, asm.code.len());
    asm.push(RET, 0, 0, NOTIFY);
    asm.code
}

/// Calls that are treated alike: the first number, and their rule if they have one. A span ends where the next one begins.
type Span = (u32, Option<When>);

fn spans(rules: &[Rule]) -> Vec<Span> {
    let mut spans = vec![(0, None)];
    for rule in rules {
        let nr = rule.nr as u32;
        spans.pop_if(|(first, _)| *first == nr);
        spans.extend([(nr, Some(rule.when)), (nr + 1, None)]);
    }
    spans.dedup_by_key(|(_, when)| *when);
    spans
}

/// Whether the filter reports a call that names no process. `lacks_sockets`: sockets of the job have stayed at home.
pub fn reports(call: &Call, lacks_sockets: bool) -> bool {
    let native = Native { sockets: !lacks_sockets, ..Native::default() };
    let rule = policy::rule(call.nr).and_then(|rule| native.narrow(rule));
    run(&assemble(0, rule.as_slice(), None), call.arch, call.nr, call.behind, call.args) == NOTIFY
}

/// Runs the program as the kernel would.
fn run(program: &[Instruction], arch: u32, nr: i64, ip: u64, args: [u64; 6]) -> u32 {
    let mut data = [0u8; 64];
    data[..4].copy_from_slice(&(nr as u32).to_le_bytes());
    data[4..8].copy_from_slice(&arch.to_le_bytes());
    data[8..16].copy_from_slice(&ip.to_le_bytes());
    for (slot, arg) in data[16..].as_chunks_mut::<8>().0.iter_mut().zip(args) {
        *slot = arg.to_le_bytes();
    }
    let (mut at, mut acc) = (0usize, 0u32);
    loop {
        let Instruction { code, jt, jf, k } = program[at];
        at += 1;
        let mut branch = |yes: bool| at += usize::from(if yes { jt } else { jf });
        match code {
            LD => {
                let bytes = data[k as usize..k as usize + 4].try_into().expect("four bytes");
                acc = u32::from_le_bytes(bytes);
            }
            JEQ => branch(acc == k),
            JGE => branch(acc >= k),
            JSET => branch(acc & k != 0),
            JGT => branch(acc > k),
            JA => at += k as usize,
            AND => acc &= k,
            RET => return k,
            other => unreachable!("instruction {other:#x}"),
        }
    }
}

/// The program as the kernel reads it.
pub fn to_bytes(program: &[Instruction]) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 * program.len());
    for instruction in program {
        out.extend_from_slice(&instruction.code.to_le_bytes());
        out.extend_from_slice(&[instruction.jt, instruction.jf]);
        out.extend_from_slice(&instruction.k.to_le_bytes());
    }
    out
}

struct Assembler {
    code: Vec<Instruction>,
    own: u32,
}

impl Assembler {
    fn push(&mut self, code: u16, jt: u8, jf: u8, k: u32) {
        self.code.push(Instruction { code, jt, jf, k });
    }

    /// A long jump whose target is set by [`Assembler::land`].
    fn jump(&mut self) -> usize {
        self.push(JA, 0, 0, 0);
        self.code.len() - 1
    }

    fn land(&mut self, jump: usize, target: usize) {
        self.code[jump].k = (target - jump - 1) as u32;
    }

    /// A long jump if the result of the comparison is `wanted`; otherwise the program goes on.
    fn far(&mut self, code: u16, k: u32, wanted: bool) -> usize {
        let (jt, jf) = if wanted { (0, 1) } else { (1, 0) };
        self.push(code, jt, jf, k);
        self.jump()
    }

    /// Decides by the number of the call, which is in the accumulator. Jumps of calls that are to be told are
    /// added to `told`.
    fn tree(&mut self, spans: &[Span], told: &mut Vec<usize>) {
        match spans {
            [] | [(_, None)] => self.push(RET, 0, 0, ALLOW),
            [(_, Some(when))] => self.rule(*when, told),
            _ => {
                let (left, right) = spans.split_at(spans.len() / 2);
                let (mut lower, mut told_there) = (Assembler { code: Vec::new(), ..*self }, Vec::new());
                lower.tree(left, &mut told_there);
                match u8::try_from(lower.code.len()) {
                    Ok(length) => self.push(JGE, length, 0, right[0].0),
                    Err(_) => {
                        let jump = self.far(JGE, right[0].0, true);
                        self.land(jump, jump + 1 + lower.code.len());
                    }
                }
                told.extend(told_there.iter().map(|at| at + self.code.len()));
                self.code.append(&mut lower.code);
                self.tree(right, told);
            }
        }
    }

    fn rule(&mut self, when: When, told: &mut Vec<usize>) {
        match when {
            When::Always => {}
            When::Process => {
                self.push(LD, 0, 0, low(0));
                self.allow_if(JSET, libc::CLONE_THREAD as u32);
            }
            When::SpecialProcess => {
                self.push(LD, 0, 0, low(0));
                self.allow_if(JSET, libc::CLONE_THREAD as u32);
                told.push(self.far(JSET, SPECIAL as u32, true));
                self.push(AND, 0, 0, MEMORY as u32);
                told.push(self.far(JEQ, libc::CLONE_VM as u32, true));
                self.push(JEQ, 1, 0, MEMORY as u32);
                self.push(RET, 0, 0, ALLOW);
                self.push(LD, 0, 0, low(1));
                told.push(self.far(JEQ, 0, true));
                return self.push(RET, 0, 0, ALLOW);
            }
            When::In(arg, values) => {
                self.push(LD, 0, 0, low(arg));
                self.tell_if_in(values, told);
                return self.push(RET, 0, 0, ALLOW);
            }
            When::UnlessIs(arg, value) => {
                self.push(LD, 0, 0, low(arg));
                self.allow_if(JEQ, value);
            }
            When::HasAddress(arg) => {
                for word in [low(arg), high(arg)] {
                    self.push(LD, 0, 0, word);
                    told.push(self.far(JEQ, 0, false));
                }
                return self.push(RET, 0, 0, ALLOW);
            }
            When::UnlessSelf(arg) => {
                self.push(LD, 0, 0, low(arg));
                self.allow_if(JEQ, self.own);
            }
            When::UnlessSelfOrZero(arg) => {
                self.push(LD, 0, 0, low(arg));
                self.allow_if(JEQ, 0);
                self.allow_if(JEQ, self.own);
            }
            When::UnlessOwnProcess(which) => {
                self.push(LD, 0, 0, low(0));
                told.push(self.far(JEQ, which, false));
                return self.rule(When::UnlessSelfOrZero(1), told);
            }
            When::Prlimit => return self.prlimit(told),
            When::SharedFile => return self.shared_file(told),
            When::Device(arg) => {
                self.push(LD, 0, 0, low(arg));
                self.push(AND, 0, 0, libc::S_IFMT);
                self.tell_if_in(&[libc::S_IFCHR, libc::S_IFBLK], told);
                return self.push(RET, 0, 0, ALLOW);
            }
            When::DeviceRequest => {
                self.push(LD, 0, 0, low(1));
                self.allow_if_in(&homefs::IS_TERMINAL.map(|request| request as u32));
                self.allow_if_in(&LOCAL_REQUESTS);
                self.push(AND, 0, 0, 0xff00);
                self.tell_if_in(&REQUEST_TYPES, told);
                return self.push(RET, 0, 0, ALLOW);
            }
        }
        told.push(self.jump());
    }

    fn allow_if(&mut self, code: u16, k: u32) {
        self.push(code, 0, 1, k);
        self.push(RET, 0, 0, ALLOW);
    }

    fn allow_if_in(&mut self, values: &[u32]) {
        self.if_in(values, |asm| asm.push(RET, 0, 0, ALLOW));
    }

    fn tell_if_in(&mut self, values: &[u32], told: &mut Vec<usize>) {
        self.if_in(values, |asm| told.push(asm.jump()));
    }

    /// Runs the one instruction that `then` adds if the accumulator has one of the values.
    fn if_in(&mut self, values: &[u32], mut then: impl FnMut(&mut Self)) {
        for some in values.chunks(u8::MAX.into()) {
            for (&value, behind) in some.iter().zip((0..some.len() as u8).rev()) {
                self.push(JEQ, behind, (behind == 0).into(), value);
            }
            then(self);
        }
    }

    /// prlimit64(pid, resource, new, old).
    fn prlimit(&mut self, told: &mut Vec<usize>) {
        for word in [low(2), high(2)] {
            self.push(LD, 0, 0, word);
            told.push(self.far(JEQ, 0, false));
        }
        self.rule(When::UnlessSelfOrZero(0), told);
    }

    /// mmap(addr, length, prot, flags, fd, offset).
    fn shared_file(&mut self, told: &mut Vec<usize>) {
        self.push(LD, 0, 0, low(3));
        self.push(JSET, 1, 0, libc::MAP_SHARED as u32);
        self.push(RET, 0, 0, ALLOW);
        self.allow_if(JSET, libc::MAP_ANONYMOUS as u32);
        told.push(self.jump());
    }

    /// Allows calls that come from the code page at `stub`; falls through for the rest.
    fn unless_in_stub(&mut self, stub: u64) {
        let (first, last) = (stub as u32, (stub + PAGE - 1) as u32);
        self.push(LD, 0, 0, IP + 4);
        self.push(JEQ, 0, 4, (stub >> 32) as u32);
        self.push(LD, 0, 0, IP);
        self.push(JGE, 0, 2, first);
        // A call from beyond the last byte is told.
        self.push(JGT, 1, 0, last);
        self.push(RET, 0, 0, ALLOW);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STUB: u64 = 0x7_1234_5000;
    const OWN: i32 = 4321;

    fn decide(nr: i64, args: [u64; 6]) -> bool {
        let program = program(OWN, STUB, Native { sockets: true, ..Native::default() });
        match run(&program, ARCH_X86_64, nr, 0x40_1000, args) {
            ALLOW => true,
            NOTIFY => false,
            other => panic!("{other:#x}"),
        }
    }

    fn args(given: &[u64]) -> [u64; 6] {
        let mut all = [0; 6];
        all[..given.len()].copy_from_slice(given);
        all
    }

    #[test]
    fn unlisted_calls_are_native_and_listed_ones_are_told() {
        for nr in 0..600 {
            let native = Native { sockets: true, ..Native::default() };
            let rule = crate::syscalls::policy::rule(nr).and_then(|rule| native.narrow(rule));
            let (listed, always) = (rule.is_some(), rule.is_some_and(|rule| rule.when == When::Always));
            if !listed {
                assert!(decide(nr, [0; 6]), "{nr}");
            } else if always {
                assert!(!decide(nr, [0; 6]), "{nr}");
            }
        }
    }

    #[test]
    fn arguments_decide() {
        let own = OWN as u64;
        let thread = libc::CLONE_THREAD as u64 | 0x3d0f00;
        for (nr, given, native) in [
            (libc::SYS_clone, vec![thread], true),
            (libc::SYS_clone, vec![17], false),
            (libc::SYS_kill, vec![own, 9], true),
            (libc::SYS_kill, vec![0, 9], false),
            (libc::SYS_kill, vec![u64::MAX, 9], false),
            (libc::SYS_tgkill, vec![own, 5, 9], true),
            (libc::SYS_fcntl, vec![3, 1], true),
            (libc::SYS_fcntl, vec![3, 3], false),
            (libc::SYS_fcntl, vec![3, 6], false),
            (libc::SYS_fcntl, vec![3, 1030], true),
            (libc::SYS_prctl, vec![15], true),
            (libc::SYS_prctl, vec![1], false),
            (libc::SYS_prlimit64, vec![0, 7, 0, 0x1000], true),
            (libc::SYS_prlimit64, vec![0, 7, 0x7fff_0000_0000, 0], false),
            (libc::SYS_prlimit64, vec![own, 7, 0, 0], true),
            (libc::SYS_prlimit64, vec![1, 7, 0, 0], false),
            (libc::SYS_mmap, vec![0, 4096, 3, 0x22, u64::MAX], true),
            (libc::SYS_mmap, vec![0, 4096, 3, 0x21, u64::MAX], true),
            (libc::SYS_mmap, vec![0, 4096, 3, 0x2, 3], true),
            (libc::SYS_mmap, vec![0, 4096, 1, 0x1, 3], false),
            (libc::SYS_mmap, vec![0, 4096, 3, 0x1, 3], false),
            (libc::SYS_mmap, vec![0, 4096, 3, 0x3, 3], false),
            (libc::SYS_ioctl, vec![1, 0x5401], true),
            (libc::SYS_ioctl, vec![1, 0x5402], false),
            (libc::SYS_ioctl, vec![1, 0x5451], true),
            (libc::SYS_ioctl, vec![1, 0x4004_9409], true),
            (libc::SYS_sched_getaffinity, vec![0], true),
            (libc::SYS_sched_getaffinity, vec![77], false),
            (libc::SYS_getpriority, vec![0, 0], true),
            (libc::SYS_getpriority, vec![0, own], true),
            (libc::SYS_getpriority, vec![1, 0], false),
            (libc::SYS_personality, vec![0xffff_ffff], true),
            (libc::SYS_personality, vec![0], false),
            (libc::SYS_mknod, vec![0x1000, 0o010_600], true),
            (libc::SYS_mknod, vec![0x1000, 0o020_600, 0x103], false),
            (libc::SYS_mknodat, vec![3, 0x1000, 0o100_600], true),
            (libc::SYS_mknodat, vec![3, 0x1000, 0o060_600, 0x800], false),
            (libc::SYS_fallocate, vec![3, 3, 0, 4096], true),
            (libc::SYS_socket, vec![libc::AF_UNIX as u64, 1, 0], true),
            (libc::SYS_socket, vec![libc::AF_INET as u64, 1, 0], false),
            (libc::SYS_sendto, vec![3, 0x1000, 5, 0, 0, 0], true),
            (libc::SYS_sendto, vec![3, 0x1000, 5, 0, 0x7fff_0000_0000, 16], false),
            (libc::SYS_fallocate, vec![3, 8, 0, 4096], false),
        ] {
            assert_eq!(decide(nr, args(&given)), native, "{nr} {given:x?}");
        }
    }

    #[test]
    fn native_answers_are_not_told() {
        let shared = crate::syscalls::policy::Reported { seeks: true, listings: false };
        let native =
            Native { parent: true, group: true, session: true, children: true, shared, ..Native::default() };
        let program = program(OWN, STUB, native);
        let own = OWN as u64;
        for (nr, pid, wanted) in [
            (libc::SYS_getppid, 0, ALLOW),
            (libc::SYS_lseek, 7, NOTIFY),
            (libc::SYS_getdents64, 7, ALLOW),
            (libc::SYS_sendto, 1, NOTIFY),
            (libc::SYS_recvfrom, 1, NOTIFY),
            (libc::SYS_getpgrp, 0, ALLOW),
            (libc::SYS_getpgid, 0, ALLOW),
            (libc::SYS_getsid, own, ALLOW),
            (libc::SYS_getsid, 5, NOTIFY),
            (libc::SYS_getpgid, 5, NOTIFY),
            (libc::SYS_fork, 0, ALLOW),
            (libc::SYS_vfork, 0, ALLOW),
            (libc::SYS_clone, 17, ALLOW),
            (libc::SYS_clone, MEMORY | 17, NOTIFY),
            (libc::SYS_clone, 0x3d0f00, ALLOW),
            (libc::SYS_clone, libc::CLONE_VM as u64 | 17, NOTIFY),
            (libc::SYS_clone, libc::CLONE_NEWPID as u64 | 17, NOTIFY),
            (libc::SYS_clone, libc::CLONE_FILES as u64 | MEMORY | 17, NOTIFY),
            (libc::SYS_execve, 0, NOTIFY),
        ] {
            assert_eq!(run(&program, ARCH_X86_64, nr, 0x40_1000, args(&[pid])), wanted, "{nr} {pid}");
        }
        let with_stack = args(&[MEMORY | 17, 0x7fff_0000_1000]);
        assert_eq!(run(&program, ARCH_X86_64, libc::SYS_clone, 0x40_1000, with_stack), ALLOW);
    }

    #[test]
    fn isatty_is_left_to_the_view() {
        let program = program(OWN, STUB, Native::default());
        let decide = |request| run(&program, ARCH_X86_64, libc::SYS_ioctl, 0x40_1000, args(&[0, request]));
        assert_eq!(homefs::IS_TERMINAL.map(decide), [ALLOW; 3]);
        assert_eq!([libc::TCSETS, libc::TIOCGPGRP, libc::FIONREAD].map(decide), [NOTIFY; 3]);
    }

    #[test]
    fn the_stub_other_abis_and_nothing_else_are_special() {
        let program = program(OWN, STUB, Native::default());
        let run = |arch, nr, ip| run(&program, arch, nr, ip, [0; 6]);
        assert_eq!(run(ARCH_X86_64, libc::SYS_fork, STUB), ALLOW);
        assert_eq!(run(ARCH_X86_64, libc::SYS_fork, STUB + 4095), ALLOW);
        assert_eq!(run(ARCH_X86_64, libc::SYS_fork, STUB + 4096), NOTIFY);
        assert_eq!(run(ARCH_X86_64, libc::SYS_fork, STUB - 1), NOTIFY);
        assert_eq!(run(ARCH_X86_64, libc::SYS_fork, STUB & 0xffff_ffff), NOTIFY);
        // On i386, everything is told.
        assert_eq!(run(0x4000_0003, 20, STUB), NOTIFY);
        assert_eq!(run(ARCH_X86_64, 0x4000_0001, 0), ERRNO | 38);
        assert!(program.len() < 4096, "BPF_MAXINSNS");
    }
}
