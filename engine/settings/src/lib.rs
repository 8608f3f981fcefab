//! The settings of a job: TOML with torchtitan's sections and names, and the section `[elastic]`.
//! Start with [`schema`], the one table of all of them.
//!
//! The planner, the workers and the engine read [`Config`], so this crate does no I/O. The crate
//! `startup` completes a user's settings from a model, a bucket and the machine.
//!
//! Each part uses only the ones below it:
//!
//! | Part | Job |
//! |---|---|
//! | `read` | Turns TOML, flags and JSON into a checked configuration |
//! | `check` | The rules between settings |
//! | `change` | What a restart may change |
//! | `identity` | The digest that tells jobs apart |
//! | `derived` | What follows from the settings: the model's shape, the mesh, the batch |
//! | `stored` | What only the configurations of stored jobs have |
//! | `schema` | The table |
//! | `value`, `timeouts` | Values and their ranges; the time limits that follow from one budget |

mod change;
mod check;
mod derived;
mod identity;
#[cfg(test)]
mod manual;
pub mod read;
pub mod schema;
pub mod stored;
#[cfg(test)]
mod tests;
pub mod timeouts;
pub mod value;

pub use self::{
    change::RECONFIGURE,
    derived::{SCRIPT, ScriptSizes, Work},
    identity::Difference,
    read::{ConfigError, Keys, Origin, Problem, split_arguments},
    schema::{Config, Key, Scope},
};
