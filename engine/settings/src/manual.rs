//! Generates `docs/reference/configuration.md` from the schema, and tests that the page is current.

use std::{env, fs, path::Path};

use super::{
    Config, Key, Scope,
    change::Rule,
    schema::{KEYS, SECTIONS, one_line},
    value::{Kind, Value},
};

const UPDATE: &str = "ELASTIC_UPDATE_DOCS=1 make check P=settings";

/// Everything after this line is generated; the introduction before it is not.
const MARKER: &str = "<!-- Generated from engine/settings/src/schema/mod.rs";

/// The sizes that get a row. The other keys of the architecture are listed by name.
const SIZES: [&str; 6] = ["dim", "n_layers", "n_heads", "n_kv_heads", "hidden_dim", "vocab_size"];

const TORCHTITAN: &str = "
## Other torchtitan keys

The other settings of torchtitan 0.2.2 are recognized, but not implemented. At the start, a note
lists those that have no effect. A value that elastic cannot honor is refused.
";

fn reference() -> String {
    let mut text = format!("{MARKER}. Update with: {UPDATE} -->\n");
    for (section, about) in SECTIONS {
        text += &format!("\n## {section}\n\n{}\n\n", one_line(about));
        text += "| Setting | Default | Values | Scope | Description |\n|---|---|---|---|---|\n";
        let keys = KEYS.iter().filter(|key| key.section == *section && key.is_for_users());
        let (named, rows): (Vec<_>, Vec<_>) = keys.partition(|key| is_of_architecture(key));
        text.extend(rows.into_iter().map(row));
        if !named.is_empty() {
            let names = Vec::from_iter(named.iter().map(|key| format!("`{}`", key.name)));
            text += &format!(
                "\nThese settings override other parts of the architecture. They are fixed for a \
                 job, and `elastic run --help` describes them: {}.\n",
                names.join(", ")
            );
        }
    }
    text + TORCHTITAN
}

fn is_of_architecture(key: &Key) -> bool {
    key.section == "model"
        && key.scope == Scope::Identity
        && (key.get)(&Config::default()) == Value::Unset
        && !SIZES.contains(&key.name)
}

fn row(key: &Key) -> String {
    let default = match (key.get)(&Config::default()) {
        Value::Unset => "unset".to_owned(),
        value => format!("`{value}`"),
    };
    let values = match key.kind {
        Kind::Text if key.choices.is_empty() => "string".to_owned(),
        _ => key.range().replace(" | ", ", "),
    };
    let scope = match key.scope {
        _ if key.rule() == Rule::Initial => "initial",
        _ if key.rule() == Rule::Reconfigure => "reconfigure",
        Scope::Identity => "fixed",
        Scope::Job => "job",
        Scope::Node => "node",
    };
    format!("| `{}` | {default} | {values} | {scope} | {} |\n", key.full_name(), key.help())
}

#[test]
fn the_configuration_page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    let read = || fs::read_to_string(&path).expect("the page");
    let current = read().split_once(MARKER).expect("the marker").0.to_owned() + &reference();
    if env::var_os("ELASTIC_UPDATE_DOCS").is_some() {
        fs::write(&path, &current).expect("a writable page");
    }
    assert!(read() == current, "docs/reference/configuration.md is out of date: run `{UPDATE}`");
}
