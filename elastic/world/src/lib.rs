//! A whole job in one thread, on a virtual clock, out of one seed.
//!
//! Every node runs the shipped agent core, worker protocol, Raft member (stepped by
//! [`actors::control_group::Stepped`]) and ledger. This crate only performs their effects: the
//! world plays machines, disks, links, clocks and processes; instead of tensors,
//! workers hold a [`History`] of what they computed, which tells two states apart as
//! well as weights would.
//!
//! A host draws what goes wrong, lets the world [`step`](World::step), and looks at
//! what was [`Seen`]. The same seed gives the same world.
//!
//! Absent on purpose: invariants. Whoever hosts a world says what must hold in it
//! (`chaos-tests/tests/worlds`).

mod agent;
mod alerts;
mod arrival;
mod bandwidth;
mod carry;
mod commands;
mod faults;
mod gray;
mod hardware;
mod history;
mod links;
mod node;
mod queue;
mod random;
pub mod replay;
mod replica;
pub mod scale;
mod spot;
mod storage;
mod views;
mod volume;
mod worker;
mod worker_errors;
mod world;

pub use commands::CommandEvent;
pub use gray::Process;
pub use hardware::Hardware;
pub use history::History;
pub use links::{Cut, Nodes, nodes};
pub use queue::Micros;
pub use random::Random;
pub use spot::Inheritance;
pub use views::{Access, Latency};
pub use volume::Volume;
pub use worker::{MemoryFault, Place, Worker, WriteState};
pub use worker_errors::{ErrorScope, WorkerError};
pub use world::{Costs, Seen, Settings, World};
