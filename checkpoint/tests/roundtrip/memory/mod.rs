//! Memory of every kind.

mod aio;
mod huge_pages;
mod objects;
mod shared_memory;
mod vdso;
