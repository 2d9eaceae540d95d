//! Reads what users write: options, their values, and scripts.

pub mod options;
pub mod script;
pub mod values;
