//! Completes the arguments of `elastic run`, and chooses between training, supervising and printing.

use std::path::Path;

use anyhow::Result;
use common::{console, exit::Exit};
use settings::{Keys, schema::Device::Auto};
use startup::cost;

use super::{setup, start::examples};
use crate::{
    cli::RunArgs,
    command::{ExitError, preflight, print},
    launch::supervisor,
};

impl RunArgs {
    /// Adds what clap does not parse. `asks_for_gpus` stands for `--nproc-per-node gpu`.
    pub(in crate::command) fn complete(&mut self, keys: Vec<String>, asks_for_gpus: bool) {
        self.overrides = keys;
        // A relative key would start in the dump folder.
        if let Some(folder) = self.checkpoint_folder.as_deref().map(Path::new) {
            let absolute =
                std::path::absolute(folder).ok().filter(|_| !dcp::storage::is_url(folder));
            let folder = absolute.as_deref().unwrap_or(folder).display();
            self.overrides.push(format!("--checkpoint.folder={folder}"));
        }
        self.fresh &= !supervisor::resumes();
        let is_auto = |args| setup::without_script(args).is_none_or(|it| it.elastic.device == Auto);
        if asks_for_gpus && is_auto(self) {
            let mut keys = Keys(&self.overrides).filter(|key| key != "elastic.device");
            keys.push("--elastic.device=cuda".into());
            self.overrides = keys;
        }
    }

    pub(in crate::command) fn prints_job(&self) -> bool {
        self.print_config || self.print_job
    }

    /// Whether this process only starts the node, and restarts it.
    pub(in crate::command) fn supervises(&self) -> bool {
        let trains = !self.prints_job() && self.print_examples.is_none();
        self.restart && trains && !supervisor::is_supervised()
    }

    pub(in crate::command) fn execute(self) -> Result<Exit, ExitError> {
        Ok(match self.print_examples {
            _ if self.supervises() => supervisor::supervise(&self),
            _ if self.print_config => print_config(&self, /* is_short */ false)?,
            _ if self.print_job => {
                let args = RunArgs { print_config: true, ..self };
                print_config(&args, /* is_short */ true)?
            }
            Some(count) => examples::print(&self, count)?,
            None => super::run(self),
        })
    }
}

fn print_config(args: &RunArgs, is_short: bool) -> Result<Exit> {
    let mut resolved = args.load()?;
    resolved.notes.iter().for_each(|note| console::err(&format!("elastic: note: {note}")));
    let nodes = args.standalone.unwrap_or(resolved.config.elastic.min_nodes);
    cost::check_pipelines(&resolved.config, nodes)?;
    let (fitted, _) = preflight::dry_run(&resolved, args.standalone, /* estimates */ false)?;
    preflight::check_group(&resolved.config, args.standalone)?;
    let masked = common::secrets::mask_line(&resolved.config.job.script_args);
    let has_secret = masked.map(|line| resolved.config.job.script_args = line).is_some();
    let text = if is_short { resolved.print_given() } else { resolved.print_beside(Some(&fitted)) };
    let shown = appender::hide_passwords(&text);
    if has_secret || shown != text {
        eprintln!(
            "elastic: warning: secrets in URLs are hidden, as in arguments: restore them to run this"
        );
    }
    print(&shown);
    Ok(Exit::Finished)
}
