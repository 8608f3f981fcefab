//! The pure vocabulary and the decisions of an elastic training job.
//!
//! Nothing here reads a clock, opens a socket or knows a runtime: time comes in
//! as an argument, effects go out as values. So the same code decides in a
//! running job and in a simulated one (the crate `world`).
//!
//! # Where to start
//!
//! A job is one replicated value, [`state::JobState`]. It changes only by
//! [`vocabulary::Command`]s, which the control group orders, and each change is told as
//! [`vocabulary::Event`]s. Nodes send a [`vocabulary::Heartbeat`]. The [`leader::Leader`] puts the
//! newest ones into a [`planner::View`], and [`planner::next_decision`] says which commands to
//! propose and why:
//!
//! ```text
//!  heartbeats ──► View ──► next_decision ──► commands ──► JobState::apply ──► events
//!                               ▲                              │
//!                               └──────────── state ◄──────────┘
//! ```
//!
//! Read in this order:
//!
//! 1. [`job_types::ids`]: who is who, and the token that fences old generations (ID, GEN-1).
//! 2. [`plan`]: a generation is a `Plan` (who trains) and then a `Seal` (where they
//!    go on from). [`job_types::shares`] says which rank computes which micro-batch (DATA-2), and
//!    [`layouts::mesh`] how ranks are arranged.
//! 3. [`report`]: what nodes and their workers say; positions of a rank (ST-1).
//! 4. [`state`]: the facts, and [`state::JobState::is_official`], the one rule that
//!    tells committed history from attempts (GN-5, HEAL-1).
//! 5. [`planner`]: the decisions: membership (LS-2), plans (GN-1), seals (GN-3,
//!    GN-4), checkpoints (LG-2), the end (ST-4).
//! 6. [`leader`]: what a leading node keeps between two decisions (LS-1).
//! 7. [`incident`]: where the wall time went (OBS-1).
//!
//! Beside these: [`vocabulary`] has what processes tell each other and what the log carries,
//! [`stored`] its bytes, [`supervised`] what an agent knows of its workers, [`admission`] who may
//! join, [`replicated`] what a control group can replicate, [`voters`] who votes in
//! it, [`quorum`] who may go on without it, and [`spec`] what is fixed at founding.
//!
//! Why something ended is a [`failure::FailureKind`].

pub mod access;
pub mod activity;
pub mod admission;
pub mod clock;
pub mod curve;
pub mod deadlines;
pub mod era;
pub mod explosion;
pub mod failure;
pub mod gpu_reports;
pub mod hosts;
pub mod incident;
pub mod leader;
pub mod links;
pub mod measurements;
pub mod node_time;
pub mod overview;
pub mod plan;
pub mod planner;
pub mod probe;
pub mod quorum;
pub mod recovery;
pub mod reforming;
pub mod replicated;
pub mod report;
pub mod spec;
pub mod state;
pub mod storage;
pub mod stored;
pub mod supervised;
pub mod trust;
pub mod validations;
pub mod vocabulary;
pub mod voters;
