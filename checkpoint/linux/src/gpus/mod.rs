//! The GPUs of this machine, as their drivers report them.

pub mod amd;
pub mod cuda;
pub mod nvidia_proc;
pub mod nvml;

use crate::control_groups::devices::CharDevice;
use serde::{Deserialize, Serialize};

/// One GPU, or one MIG instance of a GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// `GPU-…`, or `MIG-…` for an instance.
    pub uuid: String,
    /// The driver's name for it: `NVIDIA H200`, `NVIDIA A100-SXM4-40GB MIG 3g.20gb`.
    pub model: String,
    pub class: GpuClass,
    /// The device files that a process opens to use it, without those that all GPUs share.
    pub files: Vec<CharDevice>,
    /// Absent if the driver does not report it.
    pub memory: Option<GpuMemory>,
    /// The part of the last moment in which it computed. Drivers do not report this for MIG instances.
    pub busy_percent: Option<u32>,
    pub fault: Option<GpuFault>,
}

/// What a [`Gpu`] is. This decides how programs select it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GpuClass {
    /// A whole GPU of NVIDIA.
    #[default]
    Nvidia,
    /// A MIG instance of the GPU with this UUID.
    Mig {
        parent: String,
    },
    Amd,
}

/// The memory of a GPU. The driver keeps some for itself, which is neither used nor free.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuMemory {
    pub total_bytes: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
}

/// Why a GPU cannot be relied on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum GpuFault {
    #[error("the driver cannot reach it")]
    Lost,
    #[error("the driver does not list it")]
    Missing,
    #[error("the driver does not answer")]
    Unresponsive,
    #[error("it needs a reset")]
    NeedsReset,
    #[error("its memory has had uncorrectable ECC errors")]
    UncorrectableErrors,
    #[error("it could not replace damaged rows of its memory")]
    RemappingFailed,
}

/// What one process uses of one GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessUse {
    /// The PID as the driver reports it. Some drivers report that of the machine's first PID namespace.
    pub pid: i32,
    /// The UUID of the GPU.
    pub uuid: String,
    /// Its memory on the GPU.
    pub bytes: u64,
    /// The part of the recent time in which it computed. Absent if the driver does not measure this.
    pub busy_percent: Option<u32>,
}

impl Gpu {
    /// The short name by which users ask for it: `h200`, `rtx_4090`, `a100_3g.20gb`.
    pub fn kind(&self) -> String {
        const BRANDS: [&str; 8] =
            ["nvidia", "tesla", "geforce", "quadro", "amd", "instinct", "radeon", "generation"];
        const BUILDS: [&str; 6] = ["sxm", "pcie", "nvl", "hbm", "oam", "mig"];
        let is_size = |word: &str| word.strip_suffix("gb").is_some_and(|size| size.parse::<u32>().is_ok());
        let is_telling = |word: &&str| {
            !word.is_empty()
                && !BRANDS.contains(word)
                && !BUILDS.iter().any(|build| word.starts_with(build))
                && !is_size(word)
        };
        let model = self.model.to_ascii_lowercase();
        let words = model.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.');
        let kind = Vec::from_iter(words.filter(is_telling)).join("_");
        if kind.is_empty() { "unknown".into() } else { kind }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn kind(model: &str) -> String {
        Gpu { model: model.into(), ..Gpu::default() }.kind()
    }

    #[test]
    fn a_kind_is_the_model_without_brand_and_build() {
        for (model, wanted) in [
            ("NVIDIA H200", "h200"),
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("Tesla V100-PCIE-32GB", "v100"),
            ("NVIDIA A100-SXM4-40GB MIG 3g.20gb", "a100_3g.20gb"),
            ("NVIDIA H100 NVL MIG 1g.12gb+me", "h100_1g.12gb_me"),
            ("NVIDIA GeForce RTX 3080 Ti", "rtx_3080_ti"),
            ("NVIDIA RTX 6000 Ada Generation", "rtx_6000_ada"),
            ("AMD Instinct MI300X OAM", "mi300x"),
            ("NVIDIA", "unknown"),
        ] {
            assert_eq!(kind(model), wanted);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn every_kind_can_be_typed_in_an_option(model: String) {
            let kind = kind(&model);
            prop_assert!(!kind.is_empty());
            prop_assert!(kind.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_')));
        }
    }
}
