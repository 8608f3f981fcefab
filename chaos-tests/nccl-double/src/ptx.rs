//! An interpreter for the part of PTX that the kernels use: NVIDIA's *PTX ISA* says what each
//! instruction does. A kernel is decoded once, and each instruction runs for a whole thread block.

mod arithmetic;
mod decode;
mod execute;

use std::collections::BTreeMap;

pub use execute::Launch;

#[derive(Debug)]
pub struct Module(BTreeMap<String, Kernel>);

#[derive(Debug, Default)]
pub struct Kernel {
    name: String,
    parameters: usize,
    /// What each register holds at the start. Every operand is decoded to a register.
    registers: Vec<Initial>,
    code: Vec<Instruction>,
}

#[derive(Clone, Copy, Debug)]
enum Initial {
    Undefined,
    Constant(u64),
    Parameter(usize),
    ThreadIndex,
    BlockIndex,
    BlockSize,
    GridSize,
}

#[derive(Debug)]
struct Instruction {
    /// Runs only in threads where this predicate register has this value.
    guard: Option<(usize, bool)>,
    operation: Operation,
}

#[derive(Debug)]
enum Operation {
    Compute { function: arithmetic::Function, to: usize, from: [usize; 3] },
    Memory(MemoryAccess),
    Branch { target: usize },
    Return,
}

#[derive(Clone, Copy, Debug)]
struct MemoryAccess {
    stores: bool,
    value: usize,
    base: usize,
    offset: u64,
    bytes: usize,
}

impl Module {
    pub fn kernel(&self, name: &str) -> Option<&Kernel> {
        self.0.get(name)
    }
}

impl Kernel {
    pub fn parameters(&self) -> usize {
        self.parameters
    }
}
