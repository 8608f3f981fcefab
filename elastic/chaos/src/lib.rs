//! Fault injection into real jobs on one machine: the library of `elastic chaos` and of this
//! project's system tests.
//!
//! [`run`] runs a job under a [`Scenario`], runs it again without faults, and checks
//! the guarantees. Tests and benchmarks that need finer control use its parts: [`Group`] launches
//! a job, kills a victim and waits for the recovery, [`Nodes`] supervises agents, [`Cluster`] finds
//! and kills their processes, [`proxy`] is the network between them, and [`History`] reads what
//! they logged.

mod checks;
mod cluster;
mod disk;
mod experiment;
mod goodput;
mod group;
mod injector;
mod local_job;
mod lost_steps;
mod nodes;
mod outputs;
mod pauses;
mod process;
pub mod proxy;
mod random;
mod record;
mod resources;
pub mod scenario;
mod shrink;
mod subnet;
mod text;
pub mod trace;

pub use checks::{Check, Verdict};
pub use cluster::{Cluster, Target};
pub use experiment::{Error, Experiment, Outcome, run};
pub use group::{Group, Victim, freeze, voters};
pub use injector::Injected;
pub use nodes::{Commands, Nodes, Place};
pub use process::{Process, Role, processes, send};
pub use random::{Random, SEED};
pub use record::{Event, History, Line, wall_clock};
pub use resources::{Resources, Sockets, shared_memory};
pub use scenario::schedule::Scenario;
pub use shrink::shrink;
