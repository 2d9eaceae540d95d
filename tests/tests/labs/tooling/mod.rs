//! The lab, the benchmark, the package and the README.

mod bench;
mod lab;
mod older_kernels;
mod package;
mod readme;
