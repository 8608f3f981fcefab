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
//!
//! # The stable API
//!
//! [`state::JobState`], [`command`], [`message`], [`planner::View`] and [`planner::decide`] are
//! frozen, for programs that use this crate. They convert to the types above, and the product does
//! not run on them. Here a node's first heartbeat makes it a member:
//!
//! ```
//! use std::{collections::BTreeMap, time::Duration};
//! use job::{
//!     Era, JobId, NodeId, Step, StoreId,
//!     plan::Timestamp,
//!     planner::{self, Heard, Limits, View},
//!     report::NodeReport,
//!     spec::{JobSpec, Sharding},
//!     state::JobState,
//! };
//!
//! let spec = JobSpec {
//!     job: JobId(uuid::Uuid::nil()),
//!     config: String::new(),
//!     config_digest: [0; 32],
//!     min_nodes: 1,
//!     max_nodes: 8,
//!     micro_batches: Some(8),
//!     total_steps: Step(1000),
//!     sharding: Sharding::Replicated,
//!     parallel: Default::default(),
//!     max_failures: 10,
//!     max_preemptions: 1_000,
//!     exact: true,
//!     checkpoints: true,
//!     keep_latest_k: 2,
//!     encrypt_tensors: false,
//!     authority: String::new(),
//!     join_secret: String::new(),
//! };
//! let mut state = JobState::found(spec, Era(1), Timestamp(0));
//!
//! let node = NodeId::new("n1")?;
//! let report = NodeReport {
//!     node: node.clone(),
//!     store: StoreId(uuid::Uuid::nil()),
//!     boot: 1,
//!     incarnation: None,
//!     address: ([127, 0, 0, 1], 4000).into(),
//!     slots: 1,
//!     pid: 1,
//!     leaving: false,
//!     stop_job: false,
//!     recorded: Step(0),
//!     shared: None,
//!     dead_peers: Vec::new(),
//!     workers: Vec::new(),
//! };
//! let now = Duration::from_secs(1);
//! let view = View {
//!     me: node.clone(),
//!     heard: BTreeMap::from([(node.clone(), Heard { report, at: now })]),
//!     leader_since: now,
//!     planned_since: now,
//!     quiet_since: now,
//!     evicted_at: now,
//!     accused_since: None,
//!     trust: BTreeMap::new(),
//!     last_step: Timestamp(0),
//!     verified: BTreeMap::new(),
//!     voters: None,
//!     late: false,
//!     now,
//!     clock: Timestamp(1_000_000),
//! };
//! let limits = Limits {
//!     suspect: Duration::from_millis(800),
//!     lease: Duration::from_millis(700),
//!     seal: Duration::from_millis(2400),
//!     step: Duration::from_secs(60),
//!     accusation: Duration::from_millis(300),
//!     settle: Duration::from_millis(100),
//!     settle_max: Duration::from_millis(2400),
//! };
//!
//! let decision = planner::decide(&state, &view, &limits, [0; 32]);
//! for command in decision.commands {
//!     state.apply(command);
//! }
//! assert!(state.nodes[&node].is_live());
//! assert_eq!(decision.waiting.as_deref(), Some("waiting for nodes: 0 of at least 1 are ready"));
//! # Ok::<(), job::ids::InvalidNodeId>(())
//! ```

mod access;
pub mod activity;
pub mod admission;
pub mod clock;
mod compat;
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

pub use compat::{command, entry, ext, message, witness};
pub use ids::{Era, Generation, Incarnation, JobId, NodeId, Rank, Step, StoreId, Token, WorkerId};
