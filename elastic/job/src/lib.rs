//! The pure vocabulary and the decisions of an elastic training job.
//!
//! Nothing here reads a clock, opens a socket or knows a runtime: time comes in
//! as an argument, effects go out as values. So the same code decides in a
//! running job and in a simulated one (the crate `world`).
//!
//! # Where to start
//!
//! A job is one replicated value, [`unstable::JobState`]. It changes only by
//! [`unstable::Command`]s, which the control group orders, and each change is told as
//! [`unstable::Event`]s. Nodes send an [`unstable::Heartbeat`]. The [`unstable::Leader`] puts the
//! newest ones into a [`unstable::View`], and [`planner::next_decision`] says which commands to
//! propose and why:
//!
//! ```text
//!  heartbeats ──► View ──► next_decision ──► commands ──► JobState::apply ──► events
//!                               ▲                              │
//!                               └──────────── state ◄──────────┘
//! ```
//!
//! These items are hidden or private: `make docs RUST=1` documents them.
//!
//! Read in this order:
//!
//! 1. [`ids`]: who is who, and the token that fences old generations (ID, GEN-1).
//! 2. [`plan`]: a generation is a `Plan` (who trains) and then a `Seal` (where they
//!    go on from). [`shares`] says which rank computes which micro-batch (DATA-2),
//!    [`mesh`] how ranks are arranged, [`pipeline`] what a pipeline computes when.
//! 3. [`report`]: what nodes and their workers say; positions of a rank (ST-1).
//! 4. [`state`]: the facts, and [`unstable::JobState::is_official`], the one rule that
//!    tells committed history from attempts (GN-5, HEAL-1).
//! 5. [`planner`]: the decisions: membership (LS-2), plans (GN-1), seals (GN-3,
//!    GN-4), checkpoints (LG-2), the end (ST-4).
//! 6. [`leader`]: what a leading node keeps between two decisions (LS-1).
//! 7. [`incident`]: where the wall time went (OBS-1).
//!
//! Beside these: [`vocabulary`] has what processes tell each other and what the log carries,
//! [`codec`] its bytes, [`supervised`] what an agent knows of its workers, [`admission`] who may
//! join, [`replicated`] what a control group can replicate, [`voters`] who votes in
//! it, [`quorum`] who may go on without it, [`timeouts`] every
//! limit out of one budget, [`spec`] what is fixed at founding, [`model`] the shapes
//! of models, [`recompute`] what their blocks keep, [`estimate`] what a mesh costs, and
//! [`tokens`] the dataset's files.
//!
//! Why something ended is a [`failure::FailureKind`].

mod access;
pub mod activity;
pub mod admission;
pub mod clock;
mod curve;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod deadlines;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod era;
pub mod explosion;
pub mod failure;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod gpu_reports;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod hosts;
pub mod incident;
pub mod leader;
pub mod links;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod measurements;
mod node_time;
mod overview;
pub mod plan;
pub mod planner;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod probe;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod quorum;
pub mod recovery;
pub mod reforming;
pub mod replicated;
pub mod report;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod settings;
pub mod spec;
pub mod state;
pub mod storage;
pub mod stored;
pub mod supervised;
pub mod timeouts;
pub mod trust;
#[doc(hidden)]
pub mod unstable;
mod validations;
#[allow(missing_docs, reason = "only reachable through `unstable`")]
mod vocabulary;
pub mod voters;

pub use job_types::{codec, divergence, health, ids, integrity, optimizer, tokens, tree};
pub use layouts::{estimate, mesh, model, peers, pipeline, recompute, scatter, stragglers};

/// Which rank computes which micro-batch (DATA-2), and the nodes of the reduction tree (TRAJ-1).
pub mod shares {
    pub use job_types::shares::{Shares, TreeNode, cover};
}

pub use ids::{Era, Generation, Incarnation, JobId, NodeId, Rank, Step, StoreId, Token, WorkerId};
