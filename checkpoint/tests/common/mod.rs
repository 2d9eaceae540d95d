//! Helpers of all test programs that need no command.

#![allow(dead_code, reason = "each test program uses a part of them")]

pub mod own_pids;
pub mod victim;
pub mod wait;
