//! Finds a record's images, in the forms of TRL, OpenAI, LLaVA, LLaMA-Factory and the hub's tables.
//! While a record is parsed, [`MARK`] stands for each image in its text.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use dcp::storage::is_url;
use minijinja::{Value, value::ValueKind};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    columns::Columns,
    record::is_blank,
    turn::{Spelling, Turn, decoded, entries, field, items},
};
use crate::records::{MAX_RECORD_BYTES, Object, is_named};

pub(super) const COLUMNS: [&str; 2] = ["images", "image"];
const MARK: &str = "<image>";
/// No path is as long, so it is an image in Base64.
const MAX_PATH: usize = 4096;

#[derive(Clone, Hash)]
pub(super) enum Image {
    Bytes(Vec<u8>),
    /// Absolute, or relative to the record's file.
    File(String),
}

impl Image {
    fn parse(value: &Value) -> Result<Self> {
        if value.kind() == ValueKind::Bytes {
            return Ok(Self::Bytes(value.as_bytes().unwrap_or_default().to_vec()));
        }
        let Some(text) = value.as_str() else {
            return Self::parse(
                &source(value).context("one of its images is neither a path nor bytes")?,
            );
        };
        ensure!(
            !text.starts_with("http://") && !text.starts_with("https://"),
            "its image {text:.200} is on the web, where it may change: download it, and give its path"
        );
        let inline = text.strip_prefix("data:").and_then(|it| Some(it.split_once(',')?.1));
        // PNG, JPEG, GIF and WebP begin like this in Base64.
        let is_bare = text.len() > MAX_PATH
            || ["iVBORw0K", "/9j/", "R0lGOD", "UklGR"].iter().any(|it| text.starts_with(it));
        match inline.or(is_bare.then_some(text)) {
            Some(text) => Ok(Self::Bytes(
                BASE64_STANDARD
                    .decode(text.trim())
                    .context("one of its images is not valid Base64")?,
            )),
            None => Ok(Self::File(text.trim_start_matches("file://").into())),
        }
    }
}

/// What an object, such as a part of a message, gives as its image.
fn source(object: &Value) -> Option<Value> {
    let keys = ["bytes", "image", "image_url", "url", "path", "base64"];
    keys.iter().map(|key| field(object, key)).find(|it| !it.is_undefined() && !is_blank(it))
}

/// Removes the column of images from a record, and returns them.
pub(super) fn take_column(fields: &mut Object, columns: &Columns) -> Result<Vec<Image>> {
    let names = Vec::from_iter(COLUMNS.iter().filter_map(|it| columns.of(it)));
    let taken = fields.extract_if(.., |(name, _)| names.iter().any(|it| is_named(name, it)));
    let values = taken.map(|(_, value)| decoded(value)).filter(|value| !is_blank(value));
    values
        .flat_map(|value| items(&value).unwrap_or_else(|| vec![value]))
        .map(|it| Image::parse(&it))
        .collect()
}

/// Replaces the images in messages by marks. Returns them in order, or else those of the `column`.
pub(super) fn mark(fields: &mut Object, column: &[Image]) -> Result<Vec<Image>> {
    let mut inline = Vec::new();
    for (_, value) in fields {
        let Some(messages) = items(&decoded(value.clone())) else { continue };
        let mut marked = Vec::new();
        for message in &messages {
            marked.push(mark_message(message.clone(), &mut inline)?);
        }
        // A text may be JSON too, such as an answer that gives a bounding box.
        if marked != messages {
            *value = marked.into();
        }
    }
    // A column may repeat what the messages name by their paths.
    Ok(if column.is_empty() { inline } else { column.to_vec() })
}

fn mark_message(message: Value, found: &mut Vec<Image>) -> Result<Value> {
    let Some(mut fields) = entries(&decoded(message.clone())) else { return Ok(message) };
    let Some((_, content)) = fields.iter_mut().find(|(key, _)| key == "content") else {
        return Ok(message);
    };
    let Some(mut parts) = items(content) else { return Ok(message) };
    for part in &mut parts {
        let object = decoded(part.clone());
        if field(&object, "type").to_string().contains("image") {
            found.extend(source(&object).map(|it| Image::parse(&it)).transpose()?);
            *part = Value::from_pairs([("type", "text"), ("text", MARK)]);
        }
    }
    *content = parts.into();
    Ok(Value::from_pairs(fields))
}

/// The first `count` of a chat's turns, with a part for each of their images, and the number of
/// those. A chat without marks has all its `images` before the user's first text, as in TRL.
pub(super) fn messages(
    turns: &[Turn],
    count: usize,
    images: usize,
    spelling: Spelling,
) -> Result<(Value, usize)> {
    let marks_of = |turn: &Turn| turn.text("content").matches(MARK).count();
    let (of_users, others): (Vec<_>, Vec<_>) =
        turns.iter().partition(|it| ["user", "system"].contains(&it.role()));
    let marks: usize = of_users.into_iter().map(marks_of).sum();
    ensure!(
        marks == 0 || marks == images,
        "it has {images} images, but places for {marks} in its messages"
    );
    ensure!(
        images == 0 || others.into_iter().all(|it| marks_of(it) == 0),
        "an answer or a tool's result has an image, but TRL takes images only from the user"
    );
    let first = turns.iter().position(|turn| turn.role() == "user").filter(|_| marks == 0);
    let (mut messages, mut placed) = (Vec::new(), 0);
    for (at, turn) in turns[..count].iter().enumerate() {
        let mut fields = entries(&turn.message(spelling, &[])).unwrap_or_default();
        let text = MARK.repeat(if first == Some(at) { images } else { 0 }) + turn.text("content");
        if images > 0 && text.contains(MARK) {
            placed += text.matches(MARK).count();
            fields.retain(|(key, _)| key != "content");
            fields.push(("content".into(), parts(&text)));
        }
        messages.push(Value::from_pairs(fields));
    }
    Ok((messages.into(), placed))
}

fn parts(text: &str) -> Value {
    let mut parts = Vec::new();
    for (at, text) in text.split(MARK).enumerate() {
        parts.extend((at > 0).then(|| Value::from_pairs([("type", "image")])));
        parts.extend(
            (!text.is_empty()).then(|| Value::from_pairs([("type", "text"), ("text", text)])),
        );
    }
    parts.into()
}

/// The files on this machine that a prepared dataset refers to. A fleet's nodes need them too.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Linked {
    /// Their folders, or the files themselves if they lie beside the records.
    pub paths: BTreeSet<PathBuf>,
    /// One that a record names by an absolute path, which another machine would lack.
    pub absolute: Option<PathBuf>,
}

impl Linked {
    const FILE: &str = "linked.json";

    /// Those of the prepared dataset in `folder`.
    #[must_use]
    pub fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(folder.join(Self::FILE)).ok()?).ok()
    }
}

/// Gives each image a file. Local ones stay where they are, so that an edit reaches the job.
pub(super) struct Store {
    folder: PathBuf,
    linked: Linked,
}

impl Store {
    pub(super) fn new(folder: &Path) -> Self {
        Self { folder: folder.into(), linked: Linked::default() }
    }

    /// The file of an image that a record in `source` has.
    pub(super) fn add(&mut self, image: &Image, source: &Path) -> Result<PathBuf> {
        let name = match image {
            Image::Bytes(bytes) => return self.keep(bytes),
            Image::File(name) => Path::new(name),
        };
        let home = source.parent().unwrap_or(source);
        let path = if is_url(name) { name.to_owned() } else { home.join(name) };
        if is_url(&path) {
            let (Some(folder), Some(file)) = (path.parent(), path.file_name()) else {
                bail!("its image {} is no file", path.display())
            };
            return self.keep(
                &dcp::Dir::at(folder)?.read(&file.to_string_lossy(), MAX_RECORD_BYTES as u64)?,
            );
        }
        let path = std::path::absolute(path)?;
        let is_beside =
            name.parent().is_none_or(|it| it.components().all(|it| it.as_os_str() == "."));
        self.linked.paths.insert(path.parent().filter(|_| !is_beside).unwrap_or(&path).into());
        self.linked.absolute =
            self.linked.absolute.take().or(name.is_absolute().then(|| path.clone()));
        Ok(path)
    }

    fn keep(&self, bytes: &[u8]) -> Result<PathBuf> {
        let name = hex::encode(&Sha256::digest(bytes)[..16]);
        // A folder of a million files is slow on many file systems.
        let folder = self.folder.join("images").join(&name[..2]);
        std::fs::create_dir_all(&folder)?;
        std::fs::write(folder.join(&name), bytes)?;
        Ok(folder.join(name))
    }

    pub(super) fn finish(&self) -> io::Result<()> {
        std::fs::write(self.folder.join(Linked::FILE), serde_json::to_vec(&self.linked)?)
    }
}
