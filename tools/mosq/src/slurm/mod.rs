//! Slurm's commands.

pub mod job;
pub mod sbatch;
