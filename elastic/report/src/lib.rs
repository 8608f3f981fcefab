//! The page of `elastic dashboard`, `elastic report` and `elastic chaos --report`.
//!
//! A [`Journal`] follows the logs in a dump folder, and fills their gaps from the job's record.
//! [`Journal::view`] reduces them to what fits on a screen, and [`html`] embeds that in a
//! self-contained page. Nothing here talks to a job.

mod about;
mod journal;
mod observations;
mod page;
mod view;

pub use about::About;
pub use journal::{Events, Journal, latest_history, node_folders};
pub use page::{html, json, redact};
pub use view::{View, set_liveness};
