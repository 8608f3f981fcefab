//! What agents keep in the checkpoint folder: checkpoints, the ledger, and the small files beside
//! it. Nearly everything here blocks.

pub(crate) mod assembly;
pub mod checkpoints;
pub(crate) mod command_position;
pub(crate) mod history;
pub(crate) mod job_status;
pub mod ledger;
pub(crate) mod meeting;
pub(crate) mod new_era;
pub(crate) mod preparing;
pub(crate) mod probe;
pub(crate) mod pulse;
pub(crate) mod record;
pub(crate) mod restart;
pub(crate) mod settings;
pub(crate) mod sidecar;
pub(crate) mod storage;
pub(crate) mod survivors;
