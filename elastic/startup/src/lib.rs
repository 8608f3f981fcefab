//! Completes a user's [settings](settings::Config) from the files, the model, the checkpoint folder
//! and this machine. Start with [`Resolved::load_with`], the sequence of stages that `elastic run`,
//! `plan` and `init` share.
//!
//! Each part uses only the ones below it:
//!
//! | Part | Job |
//! |---|---|
//! | `import` | Converts the files and flags of other tools |
//! | `stages` | The sequence |
//! | `print`, `resolved` | The result, with the origin of each setting |
//! | `earlier` | The job or the checkpoint that a job continues |
//! | `machine` | This machine's devices and memory, and whether a job fits them |
//! | `cost` | The settings as inputs of the cost model |
//! | `model`, `dataset` | What the model's and the data's files add to the settings |
//! | `interpreter`, `home`, `impatience` | Python, `~` in paths, and slow buckets |

pub mod cost;
pub mod dataset;
pub mod earlier;
pub mod home;
pub mod impatience;
pub mod import;
mod interpreter;
pub mod machine;
pub mod model;
mod print;
mod resolved;
mod stages;
#[cfg(test)]
mod tests;

pub use self::{
    earlier::Start,
    interpreter::{fold_arguments, python, python_module},
    print::reference,
    resolved::{Fallback, Resolved},
    stages::{
        Context, Hardware, RESULT_FOLDER, applies_to_scripts, assets_folder, check_rules,
        fine_tuning_rate, load, schedule_note,
    },
};
