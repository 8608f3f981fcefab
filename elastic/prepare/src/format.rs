//! Detects an input file's format from its first bytes, or from its extension if that is ambiguous.

use std::path::Path;

use super::{
    Error,
    content::Content,
    records::{self, Table},
    shards,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// One document.
    Text,
    /// A document in each record.
    Records(Table),
    /// Token ids, and their width in bytes if the user gave it.
    Tokens(Option<usize>),
}

/// Unsupported formats: the offset of their magic bytes, those bytes, and the error message.
const REFUSED: [(usize, &[u8], &str); 15] = [
    (0, b"version https://git-lfs", "a Git LFS pointer, not the data: run `git lfs pull`"),
    (0, b"PK\x03\x04", "a zip archive (as are .npz, .xlsx and .pt files): extract or convert it"),
    (257, b"ustar\0", "a tar archive: extract it"),
    (257, b"ustar  \0", "a tar archive: extract it"),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive: extract it"),
    (4, b"1AY&SY", "compressed with bzip2: pipe it through bzcat"),
    (0, b"\x04\x22\x4d\x18", "compressed with LZ4: pipe it through lz4cat"),
    (0, b"%PDF-", "a PDF file: extract its text"),
    (0, b"SQLite format 3\0", "an SQLite database: export it as CSV"),
    (0, b"\x89HDF\r\n", "an HDF5 file: convert it to Parquet or .npy"),
    (0, b"Obj\x01", "an Avro file: convert it to Parquet"),
    (0, b"\x80\x04\x95", "a Python pickle: convert it to JSON Lines"),
    (0, shards::INDEX_MAGIC, "a Megatron index: pass the .bin file, with its .idx beside it"),
    (0, b"\xff\xfe\0\0", "UTF-32: convert it to UTF-8 with iconv"),
    (0, b"\0\0\xfe\xff", "UTF-32: convert it to UTF-8 with iconv"),
];

impl Format {
    /// The format of a prefix such as `csv:`.
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "text" => Self::Text,
            "json" => Self::Records(Table::Json),
            "csv" => Self::Records(Table::Csv),
            "uint16" => Self::Tokens(Some(2)),
            "uint32" => Self::Tokens(Some(4)),
            _ => return None,
        })
    }
}

/// The format, unless it is `given`, and the content as that format's parser needs it. `field` is
/// a column that a CSV file would have.
pub(super) fn detect<'a>(
    content: Content<'a>,
    given: Option<Format>,
    field: &str,
) -> Result<(Format, Content<'a>), Error> {
    let content = content.decompress()?;
    match given {
        Some(format @ Format::Tokens(_)) => return Ok((format, content)),
        Some(format) => return Ok((format, content.decode()?)),
        None => {}
    }
    let (path, head) = (content.path, &content.head);
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|it| it.starts_with(magic));
    if let Some((.., what)) = REFUSED.iter().find(|(at, magic, _)| has(*at, magic)) {
        return Err(Error::input(path, format!("is {what}")));
    }
    let extension = extension(path);
    let binary = match extension.as_str() {
        _ if has(0, b"PAR1") && head.iter().any(is_control) => {
            Some(Format::Records(Table::Parquet))
        }
        _ if has(0, b"ARROW1\0") => Some(Format::Records(Table::ArrowFile)),
        _ if has(0, &[0xff; 4]) => Some(Format::Records(Table::ArrowStream)),
        _ if shards::has_header(head) => Some(Format::Tokens(None)),
        "bin" | "npy" | "tok" if head.iter().any(is_control) || !is_json(head) => {
            Some(Format::Tokens(None))
        }
        _ => None,
    };
    if let Some(format) = binary {
        return Ok((format, content));
    }
    let content = content.decode()?;
    let format =
        of_text(&content.head, &extension, field).map_err(|what| Error::input(path, what))?;
    Ok((format, content))
}

fn of_text(head: &[u8], extension: &str, field: &str) -> Result<Format, &'static str> {
    // A tenth of random bytes are control characters. Text may have a few.
    let is_binary = head.iter().filter(|byte| is_control(byte)).count() > 2 + head.len() / 50;
    Ok(match extension {
        _ if is_json(head) => Format::Records(Table::Json),
        "parquet" | "arrow" | "feather" => {
            return Err("does not start like a Parquet or Arrow file: copy it again");
        }
        _ if is_binary => {
            return Err(
                "is binary data of an unknown format: for token ids put uint16: or uint32: before \
                 its path, and for text, text:",
            );
        }
        "json" | "jsonl" | "ndjson" => Format::Records(Table::Json),
        "csv" | "tsv" => Format::Records(Table::Csv),
        _ if records::is_csv(head, field) => Format::Records(Table::Csv),
        _ => Format::Text,
    })
}

fn is_control(byte: &u8) -> bool {
    matches!(byte, 0..=7 | 14..=26 | 28..=31)
}

fn is_json(head: &[u8]) -> bool {
    let start: Vec<_> = head.iter().filter(|byte| !byte.is_ascii_whitespace()).take(3).collect();
    match start[..] {
        [b'{', b'"', _] | [b'[', b'{', b'"'] => true,
        // Prose can start like this too.
        [b'[', b'"', _] => serde_json::from_slice::<serde::de::IgnoredAny>(head)
            .err()
            .is_none_or(|error| error.is_eof()),
        _ => false,
    }
}

/// The last extension that is not a compression's, in lowercase.
fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let mut extensions = name.split_once('.').unwrap_or_default().1.rsplit('.');
    extensions.find(|it| !["gz", "zst", "zstd", "xz"].contains(it)).unwrap_or_default().into()
}
