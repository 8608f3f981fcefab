//! A row of the table, and the macro that turns the table into types and rows.

use super::{Config, KEYS, REPORTED};
use crate::value::{Allowed, Kind, Value};

/// Whose decision a key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Part of the trajectory (TRAJ-1): fixed when the job is founded.
    Identity,
    /// One value for the whole job, the founder's, that changes no result.
    Job,
    /// Each node's own.
    Node,
}

/// One row of the schema.
pub struct Key {
    /// The table in the file.
    pub section: &'static str,
    /// The name within the table.
    pub name: &'static str,
    /// Whose decision it is.
    pub scope: Scope,
    /// Jobs were founded before the key existed: with its default it says nothing.
    pub came_later: bool,
    /// What is written.
    pub kind: Kind,
    /// Whether it may be left without a value.
    pub optional: bool,
    /// The only values, if they are few.
    pub choices: &'static [&'static str],
    /// The range.
    pub allowed: Allowed,
    pub(super) help: &'static [&'static str],
    /// Reads its value.
    pub get: fn(&Config) -> Value,
    /// Writes its value, whatever its range. `false` when the value is of another kind.
    pub set: fn(&mut Config, &Value) -> bool,
}

impl Key {
    /// `section.name`.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The help in one line.
    #[must_use]
    pub fn help(&self) -> String {
        one_line(self.help)
    }

    /// The range or the choices, as text.
    #[must_use]
    pub fn range(&self) -> String {
        if !self.choices.is_empty() {
            self.choices.join(" | ")
        } else if self.kind == Kind::Bool {
            "true | false".into()
        } else {
            self.allowed.to_string()
        }
    }

    /// Everything that a job stores: what its script has reported, and its settings.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        REPORTED.iter().chain(KEYS)
    }

    /// The key of that name.
    #[must_use]
    pub fn find(full_name: &str) -> Option<&'static Self> {
        let (section, name) = full_name.split_once('.')?;
        Self::all().find(|key| key.section == section && key.name == name)
    }

    /// Whether users set the key, and not the job itself.
    pub fn is_for_users(&self) -> bool {
        !self.help().ends_with("leave this unset.")
    }
}

/// Joins the lines of a doc comment.
pub fn one_line(lines: &[&str]) -> String {
    lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
}

/// The word behind a row's scope. Every new row needs `later`: see [`Key::came_later`].
macro_rules! came_later {
    () => {
        false
    };
    (later) => {
        true
    };
}

/// The [`Key`] of a field of [`Config`].
macro_rules! key {
    ($section:expr, $name:expr, $($field:ident).+: $type:ty, $allowed:expr, $help:expr,
        $scope:ident $($age:ident)?) => {
        Key {
            section: $section,
            name: $name,
            scope: Scope::$scope,
            came_later: came_later!($($age)?),
            kind: <$type as Field>::KIND,
            optional: <$type as Field>::OPTIONAL,
            choices: <$type as Field>::CHOICES,
            allowed: $allowed,
            help: $help,
            get: |config| config.$($field).+.to_value(),
            set: |config, value| Field::from_value(value).map(|it| config.$($field).+ = it).is_some(),
        }
    };
}

macro_rules! schema {
    ($(
        $(#[doc = $about:literal])+
        $section:ident: $Section:ident {$(
            $(#[doc = $help:literal])+
            $key:ident $(in $table:literal)?: $type:ty = $default:expr,
                $allowed:expr, $scope:ident $($age:ident)?;
        )+}
    )+) => {
        $(
            $(#[doc = $about])+
            #[derive(Clone, Debug, PartialEq)]
            pub struct $Section {$(
                $(#[doc = $help])+
                pub $key: $type,
            )+}

            impl Default for $Section {
                fn default() -> Self {
                    Self {$($key: $default,)+}
                }
            }
        )+

        /// The settings of a job. Its JSON form goes through the same checks as a file.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct Config {
            $(
                $(#[doc = $about])+
                pub $section: $Section,
            )+
            /// What the job's script has said about itself.
            pub report: Report,
        }

        /// The sections in the order in which they are printed, with their help.
        pub static SECTIONS: &[(&str, &[&str])] = &[$((stringify!($section), &[$($about),+]),)+];

        /// Every setting, section by section.
        pub static KEYS: &[Key] = &[$($(key!(
            stringify!($section),
            concat!($($table, ".",)? stringify!($key)),
            $section.$key: $type,
            $allowed,
            &[$($help),+],
            $scope $($age)?
        ),)+)+];
    };
}
