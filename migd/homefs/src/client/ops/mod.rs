//! The operations. Each answers its request, or returns the error with which it is to be answered.

pub mod attributes;
pub mod lists;
pub mod lookups;
pub mod opens;

pub mod transfers;
