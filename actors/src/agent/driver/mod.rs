//! The actor that drives the core, and the I/O around it. [`serve::serve`] is the entry point.

pub mod command_queue;
mod feeders;
mod history_writer;
mod host;
mod links;
mod node_agent;
mod sampler;
pub(crate) mod serve;
pub(crate) mod storage_queue;
