//! The instructions of x86-64 with which a C library uses a semaphore: `mov`, `cmpxchg`, `xadd`, `add` and `sub`, between a
//! register and the memory that another one points to (Intel's manual, volume 2).

use linux::ptrace::Regs;

use crate::proto::semaphore::Action;

/// Greatest length of these instructions: `lock`, REX, two bytes of opcode, ModR/M, SIB and one byte of displacement.
pub const LONGEST: usize = 7;
/// The places in [`Regs`] of the registers, by their numbers in instructions.
const REGISTERS: [usize; 16] = [10, 11, 12, 5, 19, 4, 13, 14, 9, 8, 7, 6, 3, 2, 1, 0];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Move,
    CompareAndExchange,
    ExchangeAndAdd,
    Add,
    Subtract,
}

/// An instruction that a thread is about to execute.
#[derive(Debug, Clone, Copy)]
pub struct Instruction {
    operation: Operation,
    /// The place of the register operand in [`Regs`].
    register: usize,
    length: u64,
    pub address: u64,
    /// Length of the operands, bytes.
    pub width: u64,
}

impl Instruction {
    /// Reads the instruction with which `code` begins. `None`: it is none of these.
    pub fn decode(code: &[u8], regs: &Regs) -> Option<Instruction> {
        const LOCK: u8 = 0xf0;
        /// A SIB byte that names the same base as ModR/M, and no index.
        const BASE_ONLY: u8 = 0x24;
        let (rex, rest) = match code.strip_prefix(&[LOCK]).unwrap_or(code) {
            [rex @ 0x40..=0x4f, rest @ ..] => (*rex, rest),
            rest => (0, rest),
        };
        let (operation, rest) = match rest {
            [0x8b, rest @ ..] => (Operation::Move, rest),
            [0x0f, 0xb1, rest @ ..] => (Operation::CompareAndExchange, rest),
            [0x0f, 0xc1, rest @ ..] => (Operation::ExchangeAndAdd, rest),
            [0x01, rest @ ..] => (Operation::Add, rest),
            [0x29, rest @ ..] => (Operation::Subtract, rest),
            _ => return None,
        };
        let (operands, rest) = rest.split_first()?;
        let (form, register, base) = (operands >> 6, operands >> 3 & 7, operands & 7);
        let rest = if base == 4 { rest.strip_prefix(&[BASE_ONLY]).filter(|_| rex & 2 == 0)? } else { rest };
        let (displacement, rest) = match (form, rest) {
            // Base 5 stands for the instruction pointer in this form.
            (0, rest) if base != 5 => (0, rest),
            (1, [displacement, rest @ ..]) => (*displacement as i8, rest),
            _ => return None,
        };
        Some(Instruction {
            operation,
            register: REGISTERS[usize::from(register | (rex & 4) << 1)],
            length: (code.len() - rest.len()) as u64,
            address: regs.0[REGISTERS[usize::from(base | (rex & 1) << 3)]]
                .wrapping_add_signed(displacement.into()),
            width: if rex & 8 == 0 { 4 } else { 8 },
        })
    }

    /// The effect on the memory.
    pub fn action(&self, regs: &Regs) -> Action {
        let operand = regs.0[self.register];
        match self.operation {
            Operation::Move => Action::Load,
            Operation::CompareAndExchange => Action::Exchange(regs.rax(), operand),
            Operation::ExchangeAndAdd | Operation::Add => Action::Add(operand),
            Operation::Subtract => Action::Add(operand.wrapping_neg()),
        }
    }

    /// Changes the registers as the instruction does, where the memory had the value `old`.
    pub fn complete(&self, regs: &mut Regs, old: u64) {
        let (operand, expected) = (regs.0[self.register], regs.rax() & self.mask());
        match self.operation {
            Operation::Move => {}
            Operation::CompareAndExchange => self.set_flags(regs, expected, old, true),
            operation => self.set_flags(regs, old, operand & self.mask(), operation == Operation::Subtract),
        }
        match self.operation {
            Operation::Move | Operation::ExchangeAndAdd => regs.0[self.register] = old,
            Operation::CompareAndExchange if expected != old => regs.set_rax(old),
            _ => {}
        }
        regs.set_rip(regs.rip() + self.length);
    }

    fn mask(&self) -> u64 {
        u64::MAX >> (64 - 8 * self.width)
    }

    /// Sets the flags of a sum or a difference.
    fn set_flags(&self, regs: &mut Regs, left: u64, right: u64, subtracts: bool) {
        let result =
            if subtracts { left.wrapping_sub(right) } else { left.wrapping_add(right) } & self.mask();
        let is_negative = |value: u64| value >> (8 * self.width - 1) != 0;
        let carry = if subtracts { left < right } else { result < left };
        let parity = (result as u8).count_ones().is_multiple_of(2);
        let half_carry = (left ^ right ^ result) & 0x10 != 0;
        let overflow = is_negative(left ^ right) == subtracts && is_negative(left ^ result);
        for (bit, is_set) in [
            (0, carry),
            (2, parity),
            (4, half_carry),
            (6, result == 0),
            (7, is_negative(result)),
            (11, overflow),
        ] {
            regs.set_eflags(regs.eflags() & !(1 << bit) | u64::from(is_set) << bit);
        }
    }
}
