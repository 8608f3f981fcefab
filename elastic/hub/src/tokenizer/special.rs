//! The special tokens that the files beside a `tokenizer.json` define.

use std::{collections::BTreeMap, path::Path};

use common::error::describe;
use serde_json::Value;
use tokenizers::AddedToken;

use super::{Error, FileTokenizer, SPECIAL_FILE, read, refused};

impl FileTokenizer {
    /// Sets the added tokens, BOS and EOS from the files beside `path`. The first file that names
    /// BOS or EOS decides both: Qwen's `config.json` has a BOS that its tokenizer does not use.
    pub(super) fn configure(&mut self, path: &Path) -> Result<(), Error> {
        let config_path = path.with_file_name(SPECIAL_FILE);
        let config = json(&config_path)?;
        self.add_tokens(&config["added_tokens_decoder"], &config_path)?;
        let mut found = self.by_name(&config);
        if found == (None, None) {
            found = self.by_name(&json(&path.with_file_name("special_tokens_map.json"))?);
        }
        if found == (None, None) {
            found = self.by_id(&json(&path.with_file_name("config.json"))?);
        }
        // The last resort is the tokens that the tokenizer itself puts around a text.
        (self.bos, self.eos) = if found == (None, None) { self.around()? } else { found };
        // If BOS and EOS are the same token, use it only as BOS.
        self.eos = self.eos.filter(|eos| self.bos != Some(*eos));
        Ok(())
    }

    fn by_name(&self, config: &Value) -> (Option<u32>, Option<u32>) {
        let id =
            |token: &Value| self.inner.token_to_id(token.get("content").unwrap_or(token).as_str()?);
        (id(&config["bos_token"]), id(&config["eos_token"]))
    }

    fn by_id(&self, config: &Value) -> (Option<u32>, Option<u32>) {
        let id = |ids: &Value| {
            let id = u32::try_from(ids.get(0).unwrap_or(ids).as_u64()?).ok()?;
            self.inner.id_to_token(id).map(|_| id)
        };
        (id(&config["bos_token_id"]), id(&config["eos_token_id"]))
    }

    /// Adds the missing tokens in the order of their ids, as transformers does. They also go into
    /// the JSON, because that is all that a dataset keeps.
    fn add_tokens(&mut self, listed: &Value, path: &Path) -> Result<(), Error> {
        let known = self.inner.get_added_vocabulary().get_vocab();
        let mut missing = BTreeMap::new();
        for (id, token) in listed.as_object().into_iter().flatten() {
            let (Ok(id), Some(content)) = (id.parse::<u32>(), token["content"].as_str()) else {
                let why = format!("entry {id:?} of added_tokens_decoder is not an id with a token");
                return Err(Error::Format { path: path.to_owned(), why });
            };
            let flag = |key: &str| token[key] == true;
            if !known.contains_key(content) {
                let added = AddedToken::from(content, flag("special"))
                    .single_word(flag("single_word"))
                    .lstrip(flag("lstrip"))
                    .rstrip(flag("rstrip"))
                    .normalized(token["normalized"].as_bool().unwrap_or(!flag("special")));
                missing.insert(id, added);
            }
        }
        if !missing.is_empty() {
            self.inner.add_tokens(missing.into_values()).map_err(refused)?;
            self.json = self.inner.to_string(false).map_err(refused)?.into_bytes();
        }
        Ok(())
    }
}

/// Null if the file does not exist.
fn json(path: &Path) -> Result<Value, Error> {
    if !path.exists() {
        return Ok(Value::Null);
    }
    crate::parse(&read(path)?)
        .map_err(|error| Error::Format { path: path.to_owned(), why: describe(error) })
}
