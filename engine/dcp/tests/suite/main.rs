//! Everything that needs no Python: PyTorch's own checkpoints read to the last
//! byte, ours through every mesh, damage, hostile bytes, crashes.

#![allow(clippy::unwrap_used, reason = "tests")]

mod crafted;
mod crash;
mod damage;
mod faulty;
mod folder;
mod golden;
mod history;
mod hostile;
mod load;
mod merge;
mod parts;
mod power;
mod purge;
mod reshard;
mod scale;
mod staging;
mod storage;
mod support;
mod traffic;
