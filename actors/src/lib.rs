//! The actors of an elastic job and their supervision.
//!
//! Two processes are made of them: [`agent::serve`] is a node's agent, [`worker::run`]
//! a device's worker. [`control_group`] is the replicated state machine between
//! the agents. Decisions are `job::planner`'s; what is here performs them.

pub mod agent;
pub mod breakpoint;
pub mod clock;
pub mod control_group;
mod lifeline;
pub mod observer;
pub mod open_files;
mod pipe;
pub mod worker;
