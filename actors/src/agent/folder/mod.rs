//! What agents keep in the checkpoint folder: checkpoints, the ledger, and the small files beside
//! it. Nearly everything here blocks.

pub(crate) mod assembly;
pub mod checkpoints;
pub mod command_position;
pub(crate) mod history;
pub mod job_status;
pub mod ledger;
pub(crate) mod meeting;
pub mod new_era;
pub mod preparing;
pub mod probe;
pub(crate) mod pulse;
pub mod record;
pub mod restart;
pub(crate) mod settings;
pub(crate) mod sidecar;
pub mod storage;
pub(crate) mod survivors;
