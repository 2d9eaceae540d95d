//! The machine, the kernel and the C library as a whole.

pub mod cpuid;
pub mod heap;
pub mod kernel;
pub mod local_time;
pub mod threads;
