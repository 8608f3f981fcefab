//! Adds commands and flags to a released clap enum, which cannot gain variants or fields.

use clap::{ArgMatches, Command, Error, FromArgMatches, Subcommand};

/// The subcommands of `N`, and those of the released `R` whose names `N` does not have.
pub(super) enum Extended<N, R> {
    New(N),
    Released(R),
}

/// Adds the subcommands of `N` to `parent`. One that replaces another keeps its description.
pub(super) fn extend<N: Subcommand>(parent: Command) -> Command {
    let new = N::augment_subcommands(Command::new("new"));
    new.get_subcommands().cloned().fold(parent, |parent, new| {
        let Some(old) = parent.find_subcommand(new.get_name()) else {
            let last = parent.get_subcommands().count();
            return parent.subcommand(new.display_order(last));
        };
        let (name, order) = (old.get_name().to_owned(), old.get_display_order());
        let mut new = new.about(old.get_about().cloned().unwrap_or_default()).display_order(order);
        if let Some(text) = old.get_after_help() {
            new = new.after_help(text.clone());
        }
        parent.mut_subcommand(name, |_| new)
    })
}

impl<N: Subcommand, R: Subcommand> Subcommand for Extended<N, R> {
    fn augment_subcommands(parent: Command) -> Command {
        extend::<N>(R::augment_subcommands(parent))
    }

    fn augment_subcommands_for_update(parent: Command) -> Command {
        Self::augment_subcommands(parent)
    }

    fn has_subcommand(name: &str) -> bool {
        N::has_subcommand(name) || R::has_subcommand(name)
    }
}

impl<N: Subcommand, R: Subcommand> FromArgMatches for Extended<N, R> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        match matches.subcommand_name().is_some_and(N::has_subcommand) {
            true => N::from_arg_matches(matches).map(Self::New),
            false => R::from_arg_matches(matches).map(Self::Released),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}
