//! CPUs that lack something, and programs of another architecture.

use super::harness::{Case, can_run, installed, skip_this};
use crate::common::wait::{await_state, exists, tracer};
use std::fs;
use std::process::Command;

#[test]
fn a_cpu_that_lacks_instructions() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_until_go(&case.path("program"));
    case.dump(&mut running);
    case.go();
    // The image asks for AMD's 3DNow!, which no CPU has that can run this test.
    case.change(|image| {
        let cpu = &mut image.misc.cpu;
        cpu.model = "one of long ago".into();
        match cpu.leaves.iter_mut().find(|leaf| leaf.0 == 0x8000_0001) {
            Some((_, _, registers)) => registers[3] |= 3 << 30,
            None => cpu.leaves.push((0x8000_0001, 0, [0, 0, 0, 3 << 30])),
        }
    });
    let said = case.restore_ends_with(4, &[]);
    assert!(said.contains("lacks: 3dnowext, 3dnow (it ran on one of long ago)"), "{said}");
    assert!(said.contains("--other-cpu"), "{said}");
    assert!(!exists(running.pid()));
    case.restore_ends_with(0, &["--other-cpu"]);
}

/// A program for i386 that makes the system calls exit(nanosleep(100 s)).
const PROGRAM: &str = ".globl _start\n.text\n_start:\n  mov $162, %eax\n  mov $time, %ebx\n  xor %ecx, %ecx\n  \
    int $0x80\n  mov $1, %eax\n  xor %ebx, %ebx\n  int $0x80\n.data\ntime: .long 100, 0\n";

#[test]
fn a_32_bit_program() {
    if !can_run() || !installed("as") || !installed("ld") {
        return;
    }
    let case = Case::new();
    fs::write(case.path("program.s"), PROGRAM).expect("written");
    for command in ["as --32 program.s -o program.o", "ld -m elf_i386 program.o -o program"] {
        let built = Command::new("sh").args(["-c", command]).current_dir(case.dir.path()).status();
        if !built.is_ok_and(|status| status.success()) {
            return skip_this("as and ld know no i386");
        }
    }
    let Ok(child) = Command::new(case.path("program")).spawn() else {
        return skip_this("this kernel runs no 32-bit programs");
    };
    let running = super::harness::Running(child);
    await_state(running.pid(), 'S');
    case.refuses(running.pid(), &[], "it is a 32-bit program");
    await_state(running.pid(), 'S');
    assert_eq!(tracer(running.pid()), Some(0));
}
