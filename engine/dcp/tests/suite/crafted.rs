//! Inputs of a stranger's making, which tell a little that unfolds to much.
//! `hostile.rs` looks at what is said of them, `fuzz.rs` at their memory.

/// An input, and a part of the error that refuses it.
pub(crate) struct Crafted {
    pub(crate) story: &'static str,
    pub(crate) bytes: Vec<u8>,
    pub(crate) told: &'static str,
}

const UNFOLDS: &str = "expands beyond 16 times its size";

/// A text of protocol 2.
fn text(text: &str) -> Vec<u8> {
    [&b"X"[..], &(text.len() as u32).to_le_bytes(), text.as_bytes()].concat()
}

fn number(number: u64) -> Vec<u8> {
    [b"\x8a\x08", &number.to_le_bytes()[..]].concat()
}

/// A tuple of one number.
fn size(size: u64) -> Vec<u8> {
    tuple(&number(size))
}

fn tuple(items: &[u8]) -> Vec<u8> {
    [b"(", items, b"t"].concat()
}

fn list(items: &[u8]) -> Vec<u8> {
    [b"](", items, b"e"].concat()
}

fn dict(pairs: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    [b"}(".to_vec(), pairs.flatten().collect(), b"u".to_vec()].concat()
}

/// A value the first time, then a reference to it.
fn again(n: usize, slot: u8, value: &[u8]) -> Vec<u8> {
    if n == 0 { [value, &[b'q', slot]].concat() } else { vec![b'h', slot] }
}

/// The same value very often.
fn often(count: usize, slot: u8, value: &[u8]) -> Vec<u8> {
    (0..count).flat_map(|n| again(n, slot, value)).collect()
}

/// An object of PyTorch's with these fields.
fn object(class: &str, fields: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let fields = fields.iter().map(|(name, value)| [text(name), value.clone()].concat());
    let class = format!("ctorch.distributed.checkpoint.{class}\n").into_bytes();
    [class, b")\x81".to_vec(), dict(fields), b"b".to_vec()].concat()
}

fn index(tensors: Vec<u8>, planner: Vec<u8>, storage: Vec<u8>) -> Vec<u8> {
    let fields =
        [("state_dict_metadata", tensors), ("planner_data", planner), ("storage_data", storage)];
    [b"\x80\x02".to_vec(), object("metadata\nMetadata", &fields), b".".to_vec()].concat()
}

/// The entry of a tensor of bytes.
fn tensor(length: u64, chunks: &[u8]) -> Vec<u8> {
    let properties = b"ctorch.distributed.checkpoint.metadata\nTensorProperties\n)\x81\
        (ctorch\nuint8\nN\x89N\x89tb";
    let fields =
        [("properties", properties.to_vec()), ("size", size(length)), ("chunks", list(chunks))];
    object("metadata\nTensorStorageMetadata", &fields)
}

fn chunk(length: u64) -> Vec<u8> {
    let fields = [("offsets", size(0)), ("sizes", size(length))];
    object("metadata\nChunkStorageMetadata", &fields)
}

/// Where the first shard of a tensor is, in a file `f`.
fn place(fqn: &str, offset: Vec<u8>, length: u64) -> Vec<u8> {
    encoded(fqn, offset, length, b"")
}

/// The same behind transforms of these names.
fn encoded(fqn: &str, offset: Vec<u8>, length: u64, transforms: &[u8]) -> Vec<u8> {
    let key = [("fqn", text(fqn)), ("index", number(0)), ("offset", offset)];
    let info = [
        ("relative_path", text("f")),
        ("offset", number(0)),
        ("length", number(length)),
        ("transform_descriptors", list(transforms)),
    ];
    [object("metadata\nMetadataIndex", &key), object("filesystem\n_StorageInfo", &info)].concat()
}

/// An index of `count` tensors that are all the same one, each with a path.
fn tensors(count: usize, entry: &[u8], path: impl Fn(&str) -> Vec<u8>) -> Vec<u8> {
    let names: Vec<String> = (0..count).map(|n| n.to_string()).collect();
    let entries = names.iter().enumerate();
    let entries = dict(entries.map(|(n, name)| [text(name), again(n, 99, entry)].concat()));
    let paths = dict(names.iter().map(|name| [text(name), path(name)].concat()));
    index(entries, paths, dict(names.iter().map(|name| place(name, size(0), 0))))
}

/// Indices.
pub(crate) fn indices() -> Vec<Crafted> {
    let empty = || b"}".to_vec();
    let own = |name: &str| tuple(&text(name));
    let key = text(&"x".repeat(60_000));
    let paths = dict((0..8000).map(|n| [text(&n.to_string()), tuple(&again(n, 0, &key))].concat()));
    let wide = tuple(&b"K\0".repeat(100_000));
    let places = dict((0..2000).map(|n| place(&n.to_string(), again(n, 0, &wide), 0)));
    let last = |name: &str| tuple(&[&text(name)[..], b"J\xff\xff\x0f\0"].concat());
    let object = object("metadata\nBytesStorageMetadata", &[]);
    let objects = dict((0..2000).map(|n| [text(&n.to_string()), again(n, 0, &object)].concat()));
    let bytes = dict((0..2000).map(|n| place(&n.to_string(), b"N".to_vec(), 4096)));
    let crafted = |story, bytes, told| Crafted { story, bytes, told };
    vec![
        crafted("one long key in many paths", index(empty(), paths, empty()), UNFOLDS),
        crafted("one long offset of many shards", index(empty(), empty(), places), "64 counts"),
        crafted("one object under many keys", index(objects, empty(), bytes), "another object"),
        crafted(
            "sizes that overflow together",
            tensors(4, &tensor(1 << 62, &chunk(1 << 62)), own),
            "bytes is too large",
        ),
        crafted(
            "one list of shards for many tensors",
            tensors(200, &tensor(1, &often(10_000, 0, &chunk(1))), own),
            UNFOLDS,
        ),
        crafted(
            "a path of many levels",
            tensors(1, &tensor(1, &chunk(1)), |_| tuple(&often(20_000, 0, &text("a")))),
            "expands beyond 100 levels",
        ),
        crafted(
            "lists with a key for their last position",
            tensors(300, &tensor(1, &chunk(1)), last),
            "of their positions have no key",
        ),
    ]
}

/// An archive of stored records, without checksums.
fn archive(records: &[(&str, &[u8])]) -> Vec<u8> {
    let (mut out, mut directory) = (Vec::new(), Vec::new());
    for (name, bytes) in records {
        let name = format!("archive/{name}");
        let (at, length) = (out.len() as u32, (bytes.len() as u32).to_le_bytes());
        let name_length = (name.len() as u16).to_le_bytes();
        // Method, time, CRC-32; both sizes; lengths of the name and the extra field.
        let about = [&[0; 10][..], &length, &length, &name_length, &[0; 2]].concat();
        out.extend([b"PK\x03\x04", &[0; 4][..], &about, name.as_bytes(), bytes].concat());
        directory.extend([b"PK\x01\x02", &[0; 6][..], &about, &[0; 10]].concat());
        directory.extend([&at.to_le_bytes()[..], name.as_bytes()].concat());
    }
    let count = (records.len() as u16).to_le_bytes();
    let place = [directory.len() as u32, out.len() as u32].map(u32::to_le_bytes).concat();
    let end = [b"PK\x05\x06", &[0; 4][..], &count, &count, &place, &[0; 2]].concat();
    [out, directory, end].concat()
}

/// What `torch.save` writes of a tensor whose elements are all one byte.
fn expanded(key: &str, length: u64) -> Vec<u8> {
    rebuilt(key, 1, length, 0)
}

/// A tensor of `length` bytes in a storage of `held`.
fn rebuilt(key: &str, held: u64, length: u64, stride: u64) -> Vec<u8> {
    let class = b"ctorch\nByteStorage\n".to_vec();
    let storage = tuple(&[text("storage"), class, text(key), text("cpu"), number(held)].concat());
    let arguments =
        [storage, b"Q".to_vec(), number(0), size(length), size(stride), b"\x89N".to_vec()];
    [b"ctorch._utils\n_rebuild_tensor_v2\n".to_vec(), tuple(&arguments.concat()), b"R".to_vec()]
        .concat()
}

/// Files of `torch.save`.
pub(crate) fn files() -> Vec<Crafted> {
    const LARGE: u64 = 1 << 50;
    let file = |story, state: Vec<u8>, key: &str, told| {
        let state = [b"\x80\x02", &state[..], b"."].concat();
        let records: [(&str, &[u8]); 2] = [("data.pkl", &state), (&format!("data/{key}"), b"A")];
        Crafted { story, bytes: archive(&records), told }
    };
    let under = |key: &str, value: Vec<u8>| dict([[text(key), value].concat()].into_iter());
    let numbered = |count: u16, value: &[u8]| {
        let key = |n: u16| [&b"M"[..], &n.to_le_bytes()].concat();
        dict((0..count).map(|n| [key(n), again(n.into(), 0, value)].concat()))
    };
    let long = "x".repeat(60_000);
    let arguments = tuple(&[text(&long), text("latin1")].concat());
    let bytes = [&b"c_codecs\nencode\n"[..], &arguments, b"R"].concat();
    let class = format!("cx\n{long}\n").into_bytes();
    let wide = tuple(&b"K\0".repeat(15_000));
    vec![
        file("bytes that are told once", under("a", list(&often(6000, 0, &bytes))), "0", UNFOLDS),
        file("a long class, often", under("a", list(&often(6000, 0, &class))), "0", UNFOLDS),
        file("a long key over small values", under(&long, numbered(6000, b"N")), "0", UNFOLDS),
        file("one tuple under many keys", numbered(3000, &wide), "0", UNFOLDS),
        file("a storage of a long name", numbered(5000, &expanded(&long, 1)), &long, UNFOLDS),
        file(
            "a byte, very often",
            under("a", expanded("0", LARGE)),
            "0",
            "the limit for this file",
        ),
    ]
}

/// A checkpoint, index and data file, of a tensor that is one byte, very often.
pub(crate) fn one_byte() -> [Vec<u8>; 2] {
    const LARGE: u64 = 1 << 50;
    let state = [&b"\x80\x02"[..], &expanded("0", LARGE), b"."].concat();
    let file = archive(&[("data.pkl", &state), ("data/0", b"A")]);
    let entry = [text("w"), tensor(LARGE, &chunk(LARGE))].concat();
    let place = place("w", size(0), file.len() as u64);
    [index(dict([entry].into_iter()), b"}".to_vec(), dict([place].into_iter())), file]
}

/// Bytes of the tensor of [`zeros`].
pub(crate) const ZEROS: u64 = 64 << 20;

/// A checkpoint, index and data file, of a tensor of zeros that a zstd stream of 4 KB
/// decodes to.
pub(crate) fn zeros() -> [Vec<u8>; 2] {
    let state = [&b"\x80\x02"[..], &rebuilt("0", ZEROS, ZEROS, 1), b"."].concat();
    let file = zstd(&archive(&[("data.pkl", &state), ("data/0", &vec![0; ZEROS as usize])]));
    let entry = [text("w"), tensor(ZEROS, &chunk(ZEROS))].concat();
    let place = encoded("w", size(0), file.len() as u64, &text("stream.zstd/1"));
    [index(dict([entry].into_iter()), b"}".to_vec(), dict([place].into_iter())), file]
}

/// A zstd stream of bytes that are zero but for the first and the last thousand.
fn zstd(bytes: &[u8]) -> Vec<u8> {
    const EDGE: usize = 1000;
    // A window of 2 MiB.
    let mut out = b"\x28\xb5\x2f\xfd\0\x58".to_vec();
    let mut block = |repeats: bool, last: bool, size: usize, content: &[u8]| {
        let header = (size as u32) << 3 | u32::from(repeats) << 1 | u32::from(last);
        out.extend([&header.to_le_bytes()[..3], content].concat());
    };
    let (head, rest) = bytes.split_at(EDGE);
    let (zeros, tail) = rest.split_at(rest.len() - EDGE);
    block(false, false, EDGE, head);
    zeros.chunks(128 << 10).for_each(|zeros| block(true, false, zeros.len(), &[0]));
    block(false, true, EDGE, tail);
    out
}
