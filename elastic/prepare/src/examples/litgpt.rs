//! Turns the records of some datasets into the Alpaca records that LitGPT makes of them.

use anyhow::{Context, Result, bail};
use minijinja::Value;
use settings::schema::LitgptRecords;

use super::turn::{decoded, field, items};
use crate::records::Object;

/// The records that LitGPT's `deita.py` or `longform.py` trains on.
pub(super) fn records(kind: LitgptRecords, record: &Object) -> Result<Vec<Object>> {
    let column = |name: &str| {
        let found = record.iter().find(|(column, _)| column == name);
        found
            .map(|(_, value)| value.clone())
            .with_context(|| format!("sft.litgpt_records needs the field {name:?}"))
    };
    if kind == LitgptRecords::LongForm {
        return Ok(vec![alpaca(column("input")?, column("output")?)]);
    }
    let messages = items(&decoded(column("messages")?)).unwrap_or_default();
    let turns = if kind == LitgptRecords::Deita { 1 } else { usize::MAX };
    let record = |[question, answer]: &[Value; 2]| {
        alpaca(field(question, "content"), field(answer, "content"))
    };
    let records = Vec::from_iter(messages.as_chunks().0.iter().take(turns).map(record));
    if records.is_empty() {
        bail!("sft.litgpt_records needs a question and an answer in \"messages\"");
    }
    Ok(records)
}

fn alpaca(instruction: Value, output: Value) -> Object {
    vec![("instruction".into(), instruction), ("output".into(), output)]
}
