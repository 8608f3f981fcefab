//! The agent without I/O: `on_input(input, now) -> effects`.
//!
//! A *driver*, the `NodeAgent` actor or the simulator, delivers the inputs and performs the
//! effects. On each tick and each Raft commit, the core compares what is with what should be, so a
//! lost message only causes a delay.
//!
//! Read `io` (inputs and effects), `agent` (the state), `context` (the state that all parts share)
//! and `inputs` (the entry point) first. The other files follow the life of an agent:
//!
//! 1. `heartbeat` reports this node to the leader, which admits the node and renews its lease.
//! 2. `membership` starts the workers after the admission, and ends the agent when its job ends.
//! 3. `workers` relays the committed plans to the worker processes, and supervises them.
//! 4. `leader`, on the elected node only, proposes the planner's decisions and commits checkpoints.
//! 5. `quorum` moves the node to a new era if no leader answers any more.
//! 6. `leaving` times a departure, and `shutdown` waits for workers and writes before the exit.
//!
//! | Supporting files | Job |
//! |---|---|
//! | `writes`, `write_ahead` | Order this node's writes to the checkpoint folder |
//! | `prober`, `storage_errors` | Find and report failing storage |
//! | `verification`, `backlog` | Verify checkpoints; run `checkpoint.command` on them |
//! | `requests`, `declared_dead` | Handle drains, readmissions and join tokens; `elastic evict` |
//! | `timekeeper`, `timeout_scale` | Keep the job's clock; stretch timeouts after false alarms |
//! | `status`, `stall`, `notice`, `duration` | Tell the user how the job is doing |
//!
//! Labels such as LS-1 name the rules in `docs/internals/protocol.md`.

pub(crate) mod agent;
pub mod backlog;
mod context;
mod declared_dead;
pub mod duration;
mod heartbeat;
mod inputs;
pub mod io;
mod leader;
mod leaving;
mod membership;
pub(crate) mod notice;
mod prober;
mod quorum;
mod requests;
mod shutdown;
pub mod stall;
pub mod status;
mod storage_errors;
mod timekeeper;
mod timeout_scale;
mod verification;
mod workers;
mod write_ahead;
mod writes;

pub use agent::AgentCore;
use context::Context;
pub use context::Identity;
pub use io::{RaftCall, RaftFuture, RaftResult};
use leader::Leadership;
use workers::Workers;
