//! Assembles the page, and keeps markup and secrets out of its data.

use serde_json::Value;

use crate::View;

/// The whole page. A `live` one polls `data.json` beside it, which must serve [`json`].
#[must_use]
pub fn html(view: &View, live: bool) -> String {
    format!(
        include_str!("../page/index.html"),
        license = include_str!("../page/uplot/LICENSE"),
        uplot_style = include_str!("../page/uplot/uPlot.min.css"),
        uplot = include_str!("../page/uplot/uPlot.iife.min.js"),
        style = include_str!("../page/page.css"),
        script = include_str!("../page/page.js"),
        live = live,
        data = json(view),
    )
}

/// The page's data. It has no `<`, so it cannot end a script element.
#[must_use]
pub fn json(view: &View) -> String {
    let mut data = serde_json::json!(view);
    redact(&mut data);
    data.to_string().replace('<', "\\u003c")
}

/// Removes the secrets that descriptions and errors may quote from all strings.
pub fn redact(value: &mut Value) {
    match value {
        Value::String(text) if text.contains("://") || text.contains("E1.") => {
            *text = text.split_whitespace().map(redact_word).collect::<Vec<_>>().join(" ");
        }
        Value::Array(values) => values.iter_mut().for_each(redact),
        Value::Object(fields) => fields.values_mut().for_each(redact),
        _ => {}
    }
}

/// Removes a URL's credentials and query, and generated join tokens, which start with `E1.`.
fn redact_word(word: &str) -> String {
    if let Some((scheme, rest)) = word.split_once("://") {
        let location = rest.split('?').next().and_then(|rest| rest.rsplit('@').next());
        return format!("{scheme}://{}", location.unwrap_or_default());
    }
    match word.split_once("E1.") {
        Some((before, rest)) if rest.len() >= 16 && !before.ends_with(char::is_alphanumeric) => {
            format!("{before}[token]")
        }
        _ => word.to_owned(),
    }
}
