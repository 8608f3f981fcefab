//! Generates `docs/reference/configuration.md` from the schema, and tests that the page is current.

use std::{env, fs, path::Path};

use super::{
    Config, Key, Scope,
    change::Rule,
    schema::{KEYS, SECTIONS, one_line},
    torchtitan::{REST, ROWS},
    value::{Kind, Value},
};

const UPDATE: &str = "ELASTIC_UPDATE_DOCS=1 make check P=config";

/// Everything after this line is generated; the introduction before it is not.
const MARKER: &str = "<!-- Generated from elastic/config/src/schema.rs";

fn reference() -> String {
    let mut text = format!("{MARKER}. Update with: {UPDATE} -->\n");
    for (section, about) in SECTIONS {
        text += &format!("\n## {section}\n\n{}\n\n", one_line(about));
        text += "| Key | Default | Values | Scope | Description |\n|---|---|---|---|---|\n";
        text.extend(KEYS.iter().filter(|key| key.section == *section).map(row));
    }
    text += "\n## Other torchtitan keys\n\n\
             These keys of torchtitan 0.2.2 are recognized but not implemented. Values other \
             than the\naccepted ones are refused.\n\n\
             | Key | Accepted values | Note |\n|---|---|---|\n";
    for (key, accepted, hint) in ROWS {
        let accepted = match accepted {
            [] | [.., REST] => "any, without effect".to_owned(),
            values => format!("`{}`", values.join("`, `")).replace("`unset`", "unset"),
        };
        text += &format!("| `{key}` | {accepted} | {hint} |\n");
    }
    text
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
