//! A streaming parser for the pickled indexes of [`write`](super::write). It keeps wanted shards.
//!
//! The general unpickler holds 2 kB per shard, because any value may be referred to later. Our own
//! indexes refer only to names. This parser expects exactly the opcodes that `write` emits (see
//! Python's `pickletools`), and otherwise returns `None`. [`read`](super::read) then takes over.
//!
//! In pickle, `}(` … `u` is a dict, `](` … `e` a list, and `(` … `t` a tuple. `)\x81` creates an
//! object, `b` sets its fields, and `R` is a call. `X` is a string, `c` a global, `N` None, and
//! `\x89` False. `q` and `r` store a value in the *memo*, and `h` and `j` refer to one there.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::read::Files;
use super::{Chunk, FILES, Form, Index, Place, TYPES, TensorEntry, Wanted, check_shape};
use crate::dtype::Dtype;
use crate::region::Region;
use crate::value::{Segment, joins_to};

const MAX_NAME_BYTES: usize = 1024;
const MAX_TUPLE_ITEMS: usize = 64;

/// Parses the index in `pieces`. Keeps the `wanted` shards, and those that are a whole tensor.
/// Its three dicts give each key's shards, its path in the nested state dict, and its file ranges.
pub(super) fn scan(pieces: &mut dyn Iterator<Item = Vec<u8>>, wanted: Wanted<'_>) -> Option<Index> {
    let (piece, memo, files) = Default::default();
    let mut s = Scanner { pieces, piece, at: 0, memo, files };
    let (mut index, mut listed) = (Index::default(), BTreeMap::new());
    s.ops(b"\x80\x02")?.object(TYPES, "Metadata")?.key("state_dict_metadata")?.ops(b"}(")?;
    while !s.eat(b'u') {
        let fqn = s.name()?;
        let tensor = match &*s.global(TYPES)? {
            "TensorStorageMetadata" => Some(s.tensor(&fqn, wanted)?),
            "BytesStorageMetadata" => s.ops(b")\x81").map(|_| None)?,
            _ => return None,
        };
        listed.insert(fqn, tensor).is_none().then_some(())?;
    }
    s.key("planner_data")?.ops(b"}(")?;
    while !s.eat(b'u') {
        let fqn = s.name()?;
        let path = s.tuple(|s| match s.peek()? {
            b'X' | b'h' | b'j' => Some(Segment::Key(s.name()?.to_string())),
            _ => s.uint().map(Segment::Index),
        })?;
        if !joins_to(&path, &fqn) || index.paths.insert(fqn.to_string(), path).is_some() {
            return None;
        }
    }
    s.key("storage_data")?.ops(b"}(")?;
    let (tensors, objects): (Vec<_>, Vec<_>) = listed.into_iter().partition(|(_, it)| it.is_some());
    for (fqn, tensor) in tensors {
        index.tensors.insert(fqn.to_string(), s.places(&fqn, tensor?)?);
    }
    for (fqn, _) in objects {
        index.objects.insert(fqn.to_string(), s.storage_key(&fqn)?.ops(b"N")?.place()?);
    }
    s.ops(b"u")?.key("storage_meta")?.object(TYPES, "StorageMeta")?.key("checkpoint_id")?.text()?;
    s.key("save_id")?.text()?;
    s.key("load_id")?.ops(b"N")?.key("modules")?.ops(b"](eub")?.key("version")?.text()?;
    s.ops(b"ub.")?.peek().is_none().then_some(Index { files: s.files.names, ..index })
}

/// A tensor whose shards' file locations ([`Place`]) have not been parsed yet.
struct Listed {
    entry: TensorEntry,
    shards: u64,
    /// The regions of the kept shards, by their position in the tensor's list of shards.
    kept: BTreeMap<u64, Region>,
}

#[derive(Clone)]
enum Memo {
    Name(Rc<str>),
    Global(&'static str, Rc<str>),
    Properties(Dtype),
}

/// Methods that return `self` consume the expected bytes, or return `None` on a mismatch.
struct Scanner<'a> {
    pieces: &'a mut dyn Iterator<Item = Vec<u8>>,
    piece: Vec<u8>,
    at: usize,
    memo: Vec<Memo>,
    files: Files,
}

impl Scanner<'_> {
    fn tensor(&mut self, fqn: &str, wanted: Wanted<'_>) -> Option<Listed> {
        let dtype = self.ops(b")\x81}(")?.key("properties")?.properties()?;
        let shape = self.key("size")?.size()?;
        check_shape(dtype, &shape).ok()?;
        let (mut shards, mut kept) = (0, BTreeMap::new());
        self.key("chunks")?.ops(b"](")?;
        while !self.eat(b'e') {
            let offsets = self.object(TYPES, "ChunkStorageMetadata")?.key("offsets")?.size()?;
            let region = Region { offsets, sizes: self.key("sizes")?.size()? };
            self.ops(b"ub").filter(|_| region.fits(&shape))?;
            if !region.is_empty() && (region.sizes == shape || wanted(fqn, &region)) {
                kept.insert(shards, region);
            }
            shards += 1;
        }
        let entry = TensorEntry { dtype, shape, chunks: Vec::new() };
        self.ops(b"ub").map(|_| Listed { entry, shards, kept })
    }

    fn properties(&mut self) -> Option<Dtype> {
        match self.memoized(|s| s.new_global(TYPES))? {
            Memo::Properties(dtype) => return Some(dtype),
            Memo::Global(TYPES, class) if &*class == "TensorProperties" => {}
            _ => return None,
        }
        let dtype = Dtype::from_torch_name(&self.ops(b")\x81(")?.global("torch")?)?;
        self.class("torch.serialization", "_get_layout")?.ops(b"(")?.key("torch.strided")?;
        self.ops(b"tR\x89")?.class(TYPES, "_MEM_FORMAT_ENCODING")?.ops(b"(K\0tR\x89tb")?;
        self.memoize(Memo::Properties(dtype)).map(|_| dtype)
    }

    /// Parses the shards' locations, which must be in list order, with ascending offsets.
    fn places(&mut self, fqn: &str, listed: Listed) -> Option<TensorEntry> {
        let (Listed { mut entry, shards, mut kept }, mut previous) = (listed, None);
        entry.chunks.reserve_exact(kept.len());
        for number in 0..shards {
            self.storage_key(fqn)?.uint()?;
            let (offsets, place) = (self.key("offset")?.size()?, self.place()?);
            if let Some(region) = kept.remove(&number) {
                entry.chunks.push((region.offsets == offsets).then_some(Chunk { region, place })?);
            }
            let ascends = previous.is_none_or(|previous| previous < offsets);
            previous = Some(ascends.then_some(offsets)?);
        }
        Some(entry)
    }

    fn storage_key(&mut self, fqn: &str) -> Option<&mut Self> {
        self.object(TYPES, "MetadataIndex")?.key("fqn")?.key(fqn)?.key("index")
    }

    fn place(&mut self) -> Option<Place> {
        let name = self.ops(b"ub")?.object(FILES, "_StorageInfo")?.key("relative_path")?.name()?;
        let (offset, length) = (self.key("offset")?.uint()?, self.key("length")?.uint()?);
        self.ops(b"ub").filter(|_| offset + length <= i64::MAX as u64)?;
        Some(Place { file: self.files.number(&name).ok()?, offset, length, form: Form::Archive })
    }

    fn size(&mut self) -> Option<Vec<u64>> {
        let sizes = self.class("torch", "Size")?.ops(b"(")?.tuple(Self::uint)?;
        self.ops(b"tR").map(|_| sizes)
    }

    fn tuple<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = self.eat(b'(').then(Vec::new)?;
        while !self.eat(b't') {
            items.push(item(self).filter(|_| items.len() < MAX_TUPLE_ITEMS)?);
        }
        Some(items)
    }

    /// Consumes the start of an instance of this class, up to its first field.
    fn object(&mut self, module: &'static str, name: &str) -> Option<&mut Self> {
        self.class(module, name)?.ops(b")\x81}(")
    }

    fn class(&mut self, module: &'static str, name: &str) -> Option<&mut Self> {
        (*self.global(module)? == *name).then_some(self)
    }

    fn global(&mut self, module: &'static str) -> Option<Rc<str>> {
        let Memo::Global(of, name) = self.memoized(|s| s.new_global(module))? else {
            return None;
        };
        (of == module).then_some(name)
    }

    fn new_global(&mut self, module: &'static str) -> Option<Memo> {
        self.ops(b"c")?.ops(module.as_bytes())?.ops(b"\n")?;
        let line = std::iter::from_fn(|| self.peek().filter(|&it| it != b'\n' && self.eat(it)));
        let name = String::from_utf8(line.take(MAX_NAME_BYTES).collect()).ok()?;
        self.eat(b'\n').then(|| Memo::Global(module, name.into()))
    }

    fn key(&mut self, name: &str) -> Option<&mut Self> {
        (*self.name()? == *name).then_some(self)
    }

    fn name(&mut self) -> Option<Rc<str>> {
        let Memo::Name(name) = self.memoized(|s| s.text().map(Memo::Name))? else { return None };
        Some(name)
    }

    fn text(&mut self) -> Option<Rc<str>> {
        let length = self.ops(b"X")?.number(4).filter(|length| *length <= MAX_NAME_BYTES as u64)?;
        let bytes = (0..length).map(|_| self.byte()).collect::<Option<_>>()?;
        String::from_utf8(bytes).ok().map(Rc::from)
    }

    /// Parses a reference to pickle's memo (BINGET), or else a new value with `first`.
    fn memoized(&mut self, first: impl FnOnce(&mut Self) -> Option<Memo>) -> Option<Memo> {
        match self.memo_slot(b'h', b'j') {
            Some(slot) => self.memo.get(slot).cloned(),
            None => first(self).and_then(|value| self.memoize(value)),
        }
    }

    fn memoize(&mut self, value: Memo) -> Option<Memo> {
        self.memo_slot(b'q', b'r').filter(|slot| *slot == self.memo.len())?;
        self.memo.push(value.clone());
        Some(value)
    }

    fn memo_slot(&mut self, short: u8, long: u8) -> Option<usize> {
        let width = if self.eat(short) { 1 } else { self.eat(long).then_some(4)? };
        self.number(width).map(|slot| slot as usize)
    }

    fn uint(&mut self) -> Option<u64> {
        match self.byte()? {
            b'K' => self.number(1),
            b'M' => self.number(2),
            b'J' => self.number(4).filter(|value| *value <= i32::MAX as u64),
            0x8a => self.ops(&[8])?.number(8).filter(|value| *value <= i64::MAX as u64),
            _ => None,
        }
    }

    fn number(&mut self, width: u32) -> Option<u64> {
        (0..width).try_fold(0, |value, at| Some(value | (u64::from(self.byte()?) << (8 * at))))
    }

    fn ops(&mut self, bytes: &[u8]) -> Option<&mut Self> {
        bytes.iter().all(|byte| self.eat(*byte)).then_some(self)
    }

    fn eat(&mut self, byte: u8) -> bool {
        self.peek().filter(|next| *next == byte).inspect(|_| self.at += 1).is_some()
    }

    fn byte(&mut self) -> Option<u8> {
        self.peek().inspect(|_| self.at += 1)
    }

    #[inline]
    fn peek(&mut self) -> Option<u8> {
        if self.at == self.piece.len() {
            (self.piece, self.at) = (Vec::new(), 0);
            self.piece = self.pieces.next()?;
        }
        self.piece.get(self.at).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::{read::parse, write::pickle};
    use super::*;

    fn scanned(bytes: &[u8]) -> Option<Index> {
        scan(&mut bytes.chunks(61).map(Vec::from), &|_, _| true)
    }

    /// A golden index as we would have written it.
    fn ours(name: &str) -> Vec<u8> {
        let path = format!("{}/tests/golden/{name}/.metadata", env!("CARGO_MANIFEST_DIR"));
        let mut index = parse(&std::fs::read(path).unwrap(), Path::new(name)).unwrap();
        for tensor in index.tensors.values_mut() {
            tensor.chunks.sort_by_key(|chunk| chunk.region.offsets.clone());
            for (at, chunk) in tensor.chunks.iter_mut().enumerate() {
                chunk.place.offset += 1 << (20 + at % 2 * 20);
            }
        }
        pickle(&index, "id").unwrap()
    }

    #[test]
    fn our_indices_are_read_as_the_pickle_machine_reads_them() {
        for name in ["titan_v022", "dtypes_strides", "empty_scalar", "replicated_hsdp"] {
            let bytes = ours(name);
            assert_eq!(scanned(&bytes), Some(parse(&bytes, Path::new(name)).unwrap()), "{name}");
        }
    }

    #[test]
    fn a_damaged_index_is_read_alike_or_left_to_the_pickle_machine() {
        check_damage(4);
    }

    #[test]
    #[ignore = "campaign: every bit"]
    fn campaign_an_index_with_any_flipped_bit_is_read_alike_or_left_to_the_pickle_machine() {
        check_damage(1);
    }

    /// Cuts the index at every length, and flips one in `stride` bits of every byte.
    fn check_damage(stride: usize) {
        let mut bytes = ours("file_per_item");
        assert_eq!(scanned(&[&bytes[..], b"."].concat()), None);
        for at in 0..bytes.len() {
            assert_eq!(scanned(&bytes[..at]), None);
            for bit in (at % stride..8).step_by(stride) {
                bytes[at] ^= 1 << bit;
                if let Some(index) = scanned(&bytes) {
                    assert_eq!(Some(index), parse(&bytes, Path::new("")).ok(), "{at}, bit {bit}");
                }
                bytes[at] ^= 1 << bit;
            }
        }
    }
}
