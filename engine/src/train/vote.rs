//! The vote on a step, which the engine shares with `elastic.fit`.

pub use trajectory::vote::Verdict;
