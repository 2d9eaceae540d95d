//! Checks whether a program that has examined one CPU can run on another.
//!
//! Only instructions count that programs use and that fault where they are missing. Features that only the kernel
//! uses, a hypervisor's marks, and hints that do nothing on older CPUs (`hle`, prefetches, speed of string moves) are
//! no reason to refuse. Protection keys are none either: who uses them has allocated some, which the image tells
//! (`restore/memory/pkeys.rs`).

use super::Blocker;
use crate::bytes::auxiliary;
use crate::image::cpu::CpuImage;

/// A feature's place in CPUID (leaf, subleaf, register, bit), and its name in `/proc/cpuinfo`.
struct Feature(u32, u32, Register, u32, &'static str);

#[derive(Clone, Copy)]
enum Register {
    Eax = 0,
    Ebx = 1,
    Ecx = 2,
    Edx = 3,
}
use Register::{Eax, Ebx, Ecx, Edx};

/// Features that programs use (Intel SDM volume 2A, CPUID; AMD APM volume 3, appendix E).
const FEATURES: &[Feature] = &[
    Feature(1, 0, Ecx, 0, "pni"),
    Feature(1, 0, Ecx, 1, "pclmulqdq"),
    Feature(1, 0, Ecx, 9, "ssse3"),
    Feature(1, 0, Ecx, 12, "fma"),
    Feature(1, 0, Ecx, 13, "cx16"),
    Feature(1, 0, Ecx, 19, "sse4_1"),
    Feature(1, 0, Ecx, 20, "sse4_2"),
    Feature(1, 0, Ecx, 22, "movbe"),
    Feature(1, 0, Ecx, 23, "popcnt"),
    Feature(1, 0, Ecx, 25, "aes"),
    Feature(1, 0, Ecx, 27, "osxsave"),
    Feature(1, 0, Ecx, 28, "avx"),
    Feature(1, 0, Ecx, 29, "f16c"),
    Feature(1, 0, Ecx, 30, "rdrand"),
    Feature(1, 0, Edx, 4, "tsc"),
    Feature(1, 0, Edx, 15, "cmov"),
    Feature(1, 0, Edx, 19, "clflush"),
    Feature(1, 0, Edx, 23, "mmx"),
    Feature(7, 0, Ebx, 0, "fsgsbase"),
    Feature(7, 0, Ebx, 3, "bmi1"),
    Feature(7, 0, Ebx, 5, "avx2"),
    Feature(7, 0, Ebx, 8, "bmi2"),
    Feature(7, 0, Ebx, 11, "rtm"),
    Feature(7, 0, Ebx, 16, "avx512f"),
    Feature(7, 0, Ebx, 17, "avx512dq"),
    Feature(7, 0, Ebx, 18, "rdseed"),
    Feature(7, 0, Ebx, 19, "adx"),
    Feature(7, 0, Ebx, 21, "avx512ifma"),
    Feature(7, 0, Ebx, 23, "clflushopt"),
    Feature(7, 0, Ebx, 24, "clwb"),
    Feature(7, 0, Ebx, 28, "avx512cd"),
    Feature(7, 0, Ebx, 29, "sha_ni"),
    Feature(7, 0, Ebx, 30, "avx512bw"),
    Feature(7, 0, Ebx, 31, "avx512vl"),
    Feature(7, 0, Ecx, 1, "avx512vbmi"),
    Feature(7, 0, Ecx, 5, "waitpkg"),
    Feature(7, 0, Ecx, 6, "avx512_vbmi2"),
    Feature(7, 0, Ecx, 8, "gfni"),
    Feature(7, 0, Ecx, 9, "vaes"),
    Feature(7, 0, Ecx, 10, "vpclmulqdq"),
    Feature(7, 0, Ecx, 11, "avx512_vnni"),
    Feature(7, 0, Ecx, 12, "avx512_bitalg"),
    Feature(7, 0, Ecx, 14, "avx512_vpopcntdq"),
    Feature(7, 0, Ecx, 22, "rdpid"),
    Feature(7, 0, Ecx, 27, "movdiri"),
    Feature(7, 0, Ecx, 28, "movdir64b"),
    Feature(7, 0, Edx, 8, "avx512_vp2intersect"),
    Feature(7, 0, Edx, 14, "serialize"),
    Feature(7, 0, Edx, 16, "tsxldtrk"),
    Feature(7, 0, Edx, 22, "amx_bf16"),
    Feature(7, 0, Edx, 23, "avx512_fp16"),
    Feature(7, 0, Edx, 24, "amx_tile"),
    Feature(7, 0, Edx, 25, "amx_int8"),
    Feature(7, 1, Eax, 0, "sha512"),
    Feature(7, 1, Eax, 1, "sm3"),
    Feature(7, 1, Eax, 2, "sm4"),
    Feature(7, 1, Eax, 4, "avx_vnni"),
    Feature(7, 1, Eax, 5, "avx512_bf16"),
    Feature(7, 1, Eax, 7, "cmpccxadd"),
    Feature(7, 1, Eax, 21, "amx_fp16"),
    Feature(7, 1, Eax, 23, "avx_ifma"),
    Feature(7, 1, Edx, 4, "avx_vnni_int8"),
    Feature(7, 1, Edx, 5, "avx_ne_convert"),
    Feature(7, 1, Edx, 10, "avx_vnni_int16"),
    Feature(0xd, 1, Eax, 0, "xsaveopt"),
    // The dynamic linker saves registers with this instruction.
    Feature(0xd, 1, Eax, 1, "xsavec"),
    Feature(0xd, 1, Eax, 2, "xgetbv1"),
    Feature(0x8000_0001, 0, Ecx, 0, "lahf_lm"),
    Feature(0x8000_0001, 0, Ecx, 5, "abm"),
    Feature(0x8000_0001, 0, Ecx, 6, "sse4a"),
    Feature(0x8000_0001, 0, Ecx, 11, "xop"),
    Feature(0x8000_0001, 0, Ecx, 16, "fma4"),
    Feature(0x8000_0001, 0, Ecx, 21, "tbm"),
    Feature(0x8000_0001, 0, Ecx, 29, "mwaitx"),
    Feature(0x8000_0001, 0, Edx, 22, "mmxext"),
    Feature(0x8000_0001, 0, Edx, 27, "rdtscp"),
    Feature(0x8000_0001, 0, Edx, 30, "3dnowext"),
    Feature(0x8000_0001, 0, Edx, 31, "3dnow"),
    Feature(0x8000_0008, 0, Ebx, 0, "clzero"),
];

/// Features that the CPU `was` has and `here` lacks, by their names in `/proc/cpuinfo`.
pub fn lacking(was: &CpuImage, here: &CpuImage) -> Vec<&'static str> {
    let has = |cpu: &CpuImage, feature: &Feature| {
        cpu.register(feature.0, feature.1, feature.2 as usize) >> feature.3 & 1 == 1
    };
    FEATURES.iter().filter(|feature| has(was, feature) && !has(here, feature)).map(|f| f.4).collect()
}

/// Facts that the kernel told a program at its start, and that the program relies on.
#[derive(Debug, Clone, Copy)]
pub struct Told<'a> {
    /// The auxiliary vector of the program.
    pub auxv: &'a [u8],
    /// Number of its threads.
    pub threads: usize,
}

/// Reasons why a program that has examined the CPU `was` may not run on `here`. `kernel_tells` is the auxiliary vector
/// that the kernel gives programs on `here`.
pub fn blockers(was: &CpuImage, here: &CpuImage, told: Told<'_>, kernel_tells: &[u8]) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    let lacking = lacking(was, here);
    if !lacking.is_empty() {
        let what = format!(
            "it was told of instructions that this CPU ({}) lacks: {} (it ran on {})",
            here.model,
            lacking.join(", "),
            was.model
        );
        blockers.push(Blocker { kind: "cpu", what });
    }
    for (key, name, of_programs) in
        [(libc::AT_HWCAP, "AT_HWCAP", HWCAP), (libc::AT_HWCAP2, "AT_HWCAP2", u64::MAX)]
    {
        let value = |auxv: &[u8]| auxiliary(auxv, key).unwrap_or(0) & of_programs;
        let missing = value(told.auxv) & !value(kernel_tells);
        if missing != 0 {
            let what =
                format!("it was told of CPU features ({name} {missing:#x}) that this kernel does not enable");
            blockers.push(Blocker { kind: "cpu", what });
        }
    }
    if told.threads > 1 && has_concurrency_ids(told.auxv) && !has_concurrency_ids(kernel_tells) {
        let what = "its threads were told that the kernel numbers those that run at the same time (rseq, mm_cid), which this \
                    one does not: that comes with Linux 6.3"
            .into();
        blockers.push(Blocker { kind: "kernel", what });
    }
    blockers
}

/// Bits of CPUID leaf 1, EDX, that stand for instructions (FPU, TSC, CX8, CMOV, CLFSH, MMX, FXSR, SSE, SSE2).
const HWCAP: u64 = 1 | 1 << 4 | 1 << 8 | 1 << 15 | 1 << 19 | 1 << 23 | 1 << 24 | 1 << 25 | 1 << 26;

/// Whether the kernel gives each running thread a number that no other running thread of its process has (`mm_cid` in
/// `struct rseq`, linux/rseq.h). Programs keep per-CPU data by this number, and two threads with one number would
/// share the data.
pub fn has_concurrency_ids(auxv: &[u8]) -> bool {
    /// linux/auxvec.h.
    const AT_RSEQ_FEATURE_SIZE: u64 = 27;
    /// End of `mm_cid` in `struct rseq`.
    const WITH_MM_CID: u64 = 28;
    auxiliary(auxv, AT_RSEQ_FEATURE_SIZE).is_some_and(|size| size >= WITH_MM_CID)
}

/// The auxiliary vector of this program. The kernel tells all programs the same of the CPU and of itself.
/// A program that changes its user has to ask before that, as it may not read the vector afterwards.
pub fn kernel_tells() -> Vec<u8> {
    static TOLD: std::sync::OnceLock<Vec<u8>> = std::sync::OnceLock::new();
    TOLD.get_or_init(|| std::fs::read("/proc/self/auxv").unwrap_or_default()).clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(leaves: &[(u32, u32, [u32; 4])]) -> CpuImage {
        CpuImage { model: "made up".into(), leaves: leaves.to_vec(), ..CpuImage::default() }
    }

    #[test]
    fn what_is_missing_is_named() {
        let old = cpu(&[(1, 0, [0, 0, 1 << 9 | 1 << 28, 0]), (7, 0, [0, 1 << 5, 0, 0])]);
        let new =
            cpu(&[(1, 0, [0, 0, 1 << 9 | 1 << 28, 0]), (7, 0, [0, 1 << 5 | 1 << 16 | 1 << 30, 0, 1 << 24])]);
        assert_eq!(lacking(&new, &old), ["avx512f", "avx512bw", "amx_tile"]);
        assert!(lacking(&old, &new).is_empty());
        let found = blockers(&new, &old, Told { auxv: &[], threads: 1 }, &[]);
        assert!(found[0].what.contains("lacks: avx512f, avx512bw, amx_tile"), "{}", found[0].what);
        // The other CPU lacks the whole leaf.
        assert_eq!(lacking(&old, &cpu(&[])), ["ssse3", "avx", "avx2"]);
    }

    #[test]
    fn what_only_the_kernel_uses_is_none_of_it() {
        // VMX, x2APIC, TSC deadline, hypervisor; SMEP, SMAP, Processor Trace; CET, speculation control.
        let new = cpu(&[
            (1, 0, [0x806f8, 0, 1 << 5 | 1 << 21 | 1 << 24 | 1 << 31, 0]),
            (7, 0, [2, 1 << 7 | 1 << 20 | 1 << 25, 1 << 7, 1 << 26 | 1 << 31]),
        ]);
        assert!(lacking(&new, &cpu(&[])).is_empty());
    }

    #[test]
    fn what_the_kernel_told() {
        let auxv: Vec<u8> = [16u64, 0xff, 26, 3, 0, 0].iter().flat_map(|word| word.to_le_bytes()).collect();
        assert_eq!(auxiliary(&auxv, 26), Some(3));
        assert_eq!(auxiliary(&auxv[..40], 33), None);
        let same = cpu(&[]);
        let vector = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        let on = |auxv: &[u8], threads, kernel: &[u64]| {
            blockers(&same, &same, Told { auxv, threads }, &vector(kernel))
                .into_iter()
                .map(|found| found.what)
                .collect::<Vec<_>>()
        };
        assert!(on(&auxv, 1, &[16, 0xff, 26, 3]).is_empty());
        // ACPI, HT and the like stand for no instruction that a program uses.
        assert!(on(&auxv, 1, &[16, 0xff & HWCAP, 26, 7]).is_empty());
        assert!(on(&auxv, 1, &[16, 0xff, 26, 1])[0].contains("AT_HWCAP2 0x2"));
        assert!(on(&auxv, 1, &[16, 0xfe, 26, 3])[0].contains("AT_HWCAP 0x1"));
        let rseq = vector(&[27, 28]);
        assert!(on(&rseq, 2, &[27, 33]).is_empty() && on(&rseq, 1, &[]).is_empty());
        assert!(on(&rseq, 2, &[])[0].contains("mm_cid"));
    }

    #[test]
    fn this_cpu_lacks_nothing_of_itself() {
        let here = CpuImage::here();
        assert!(lacking(here, here).is_empty());
        assert!(!here.leaves.is_empty() && here.model.len() < 60);
        assert!(here.components.iter().all(|component| component.size > 0 && component.offset >= 576));
    }
}
