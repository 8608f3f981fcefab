//! The layout of `elastic --help` and `elastic run -h`.

use std::fmt::Write as _;

use clap::{Arg, Command};

/// Every command, by task. clap has headings only for flags.
const GROUPS: [(&str, &str); 6] = [
    ("get started", "init finetune doctor plan"),
    ("train", "run pretrain finetune-full torchrun accelerate data"),
    ("watch a job", "status dashboard events report"),
    ("manage a job", "stop resume drain evict readmit token"),
    ("use the result", "generate ckpt"),
    ("test and set up", "chaos bench config completions"),
];

/// The arguments that `elastic run -h` shows, in one line each.
const RUN_SUMMARY: [(&str, &str); 10] = [
    ("config", "A TOML configuration file, or a Python script (its arguments follow `--`)"),
    ("dump_folder", "Folder for logs, node state and checkpoints"),
    ("fresh", "Start a new job. Without this flag, an existing job resumes"),
    ("print_config", "Print every setting with its value, then exit"),
    ("min_nodes", "Wait until this many nodes are ready"),
    ("max_nodes", "Train on at most this many nodes; others are spares"),
    ("nproc_per_node", "Workers on this node; by default one for each GPU"),
    ("standalone", "Run N nodes on this machine"),
    ("join", "Addresses of the job's nodes"),
    ("token", "The secret that admits a node"),
];

/// Arranges the help of a command line that has all its commands and flags.
pub(super) fn arrange(cli: Command) -> Command {
    let (header, literal) = (*cli.get_styles().get_header(), *cli.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (task, names) in GROUPS {
        let _ = writeln!(template, "{header}Commands to {task}:{header:#}");
        for command in names.split(' ').filter_map(|name| cli.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{name:<13}{literal:#}  {about}");
        }
        template.push('\n');
    }
    let _ = write!(template, "{header}Options:{header:#}\n{{options}}{{after-help}}");
    cli.help_template(template).mut_subcommand("run", |run| run.mut_args(summarize))
}

fn summarize(arg: Arg) -> Arg {
    let summary = RUN_SUMMARY.iter().find(|(id, _)| arg.get_id() == id);
    match (summary, arg.get_long_help().or(arg.get_help()).cloned()) {
        (Some((_, short)), Some(long)) => arg.long_help(long).help(*short),
        _ => arg.hide_short_help(true),
    }
}

#[cfg(test)]
mod tests {
    use crate::command::command_line;

    #[test]
    fn every_command_is_listed_once_in_one_line() {
        let help = command_line().render_help().to_string();
        for command in command_line().get_subcommands() {
            let start = format!("  {} ", command.get_name());
            let lines = Vec::from_iter(help.lines().filter(|line| line.starts_with(&start)));
            assert!(matches!(lines[..], [line] if line.len() <= 100), "{start}: {lines:?}");
        }
    }

    #[test]
    fn the_short_help_of_run_fits_on_a_screen_and_the_long_one_has_every_flag() {
        let mut run = command_line().find_subcommand("run").unwrap().clone();
        let (short, long) = (run.render_help().to_string(), run.render_long_help().to_string());
        assert!(short.lines().count() <= 30, "{short}");
        for flag in run.get_arguments().filter_map(clap::Arg::get_long) {
            assert!(long.contains(&format!("--{flag}")), "{flag}");
        }
        for (_, summary) in super::RUN_SUMMARY {
            assert!(short.contains(summary), "{summary}");
        }
    }
}
