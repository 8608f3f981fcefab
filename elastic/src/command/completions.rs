//! `elastic completions`: shell completion for commands, flags and configuration keys.

use std::sync::LazyLock;

use clap::{Arg, Command};
use clap_complete::Shell;
use common::exit::Exit;
use settings::{Key, schema::KEYS, value::Kind};

use super::{command_line, print};

/// The flags of [`KEYS`]; clap wants static names.
static FLAGS: LazyLock<Vec<String>> = LazyLock::new(|| KEYS.iter().map(Key::full_name).collect());

pub(super) fn run(shell: Shell) -> Exit {
    // Keys are taken out of the command line before clap parses it, so clap learns them here.
    let mut command = command_line()
        .mut_subcommand("run", with_keys)
        .mut_subcommand("plan", with_keys)
        .mut_subcommand("chaos", with_keys)
        .mut_subcommand("bench", |bench| bench.mut_subcommand("recovery", with_keys));
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "elastic", &mut script);
    print(&String::from_utf8_lossy(&script));
    Exit::Finished
}

fn with_keys(command: Command) -> Command {
    command.args(KEYS.iter().zip(FLAGS.iter()).map(|(key, flag)| {
        let arg = Arg::new(flag.as_str()).long(flag.as_str()).help(key.help());
        // A choice with a space describes values instead of being one.
        let values: Vec<_> = key.choices.iter().copied().filter(|c| !c.contains(' ')).collect();
        match key.kind {
            Kind::Bool => arg.num_args(0..=1).value_parser(["true", "false"]),
            _ if values.is_empty() => arg,
            _ => arg.value_parser(values),
        }
    }))
}
