//! Slurm's commands.

pub mod accounts;
mod columns;
pub mod gpus;
pub mod job;
mod records;
pub mod sacct;
pub mod sbatch;
pub mod scancel;
pub mod scontrol;
pub mod sinfo;
pub mod squeue;
pub mod srun;
mod terms;

/// The release of Slurm whose options and formats the commands have. Tools choose their options by it.
pub const SLURM_RELEASE: &str = "22.05.8";
