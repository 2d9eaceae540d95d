//! Compares the CPU of a guest's home with this node's.

use checkpoint::inspect::cpu;
use std::fs;
use std::sync::OnceLock;

/// The features of this node's CPU and kernel that a program may have come to rely on. A program probes the CPU
/// once, at its start. On a CPU that lacks what it found, it ends with SIGILL. Features that only the kernel uses
/// do not matter.
fn cpu_features() -> &'static [String] {
    static FOUND: OnceLock<Vec<String>> = OnceLock::new();
    FOUND.get_or_init(|| {
        let mut found = features_of(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default());
        found.extend(cpu::has_concurrency_ids(&cpu::kernel_tells()).then(|| CONCURRENCY_IDS.to_string()));
        found
    })
}

/// A feature of the kernel (6.3) that matters to programs with several threads.
const CONCURRENCY_IDS: &str = "rseq_mm_cid";

/// The features of this node that a process needs. With a single thread it does without [`CONCURRENCY_IDS`].
pub fn needed_by(pid: i32) -> Vec<String> {
    let is_alone = linux::proc::thread_count(pid) <= 1;
    cpu_features().iter().filter(|feature| !is_alone || *feature != CONCURRENCY_IDS).cloned().collect()
}

/// The reason why a process that has these features at home cannot run on this node.
///
/// Further instructions do harm too. A program that starts here, or a library that is loaded here, would choose them, and could
/// not come home.
pub fn mismatch(at_home: &[String]) -> Option<String> {
    difference(at_home, cpu_features())
}

fn difference(at_home: &[String], here: &[String]) -> Option<String> {
    let without = |all: &[String], others: &[String], spared: &[&str]| {
        let rest = all.iter().filter(|one| !others.contains(one) && !spared.contains(&one.as_str()));
        Some(rest.take(20).cloned().collect::<Vec<_>>().join(", ")).filter(|names| !names.is_empty())
    };
    let lacks = without(at_home, here, &[]).map(|names| format!("its CPU or its kernel lacks {names}"));
    // A guest goes home to ask for a shadow stack.
    let more = without(here, at_home, &[CONCURRENCY_IDS, "user_shstk"]);
    lacks.or(more
        .map(|names| format!("its CPU has {names}, which a program might choose there, and home's lacks")))
}

/// Instruction sets that programs use, by the beginning of their names in `/proc/cpuinfo`.
const FAMILIES: &str = "sse ssse3 avx fma bmi aes vaes sha xsave clflush amx pclmulqdq vpclmulqdq rdseed \
    rdrand rdtscp gfni pni";
/// Instruction sets that programs use, by their whole names.
const SINGLE: &str = "mmx fxsr cmov cx16 movbe popcnt f16c adx abm lahf_lm fsgsbase clwb movdiri \
    movdir64b serialize waitpkg tbm xop rdpid 3dnowprefetch user_shstk";

fn features_of(cpuinfo: &str) -> Vec<String> {
    let flags = cpuinfo.lines().find_map(|line| line.strip_prefix("flags")?.split_once(':'));
    let matters = |flag: &&str| {
        SINGLE.split(' ').any(|name| name == *flag)
            || FAMILIES.split(' ').any(|family| flag.starts_with(family))
    };
    let mut found: Vec<String> =
        flags.map_or("", |(_, f)| f).split_ascii_whitespace().filter(matters).map(str::to_string).collect();
    found.push(std::env::consts::ARCH.to_string());
    found.sort();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_programs_see_counts() {
        let found =
            features_of("processor : 0\nflags\t\t: fpu vme sse sse4_2 avx2 smep ibrs popcnt\nflags : x\n");
        assert_eq!(found, ["avx2", "popcnt", "sse", "sse4_2", std::env::consts::ARCH]);
        assert!(!cpu_features().is_empty());
    }

    #[test]
    fn the_instructions_must_be_the_same() {
        let of = |names: &str| names.split(' ').map(String::from).collect::<Vec<_>>();
        let differ = |at_home, here| difference(&of(at_home), &of(here)).unwrap_or_default();
        assert!(differ("avx avx2", "avx").ends_with("lacks avx2"));
        assert!(differ("avx", "avx avx512f").starts_with("its CPU has avx512f, which"));
        assert_eq!(differ("avx", "avx rseq_mm_cid"), "");
    }
}
