//! Memory of the "device": of the host, full of garbage until it is written.
//!
//! A device address is a host address with one high bit set, so host code that dereferences it
//! faults. Memory is allocated and freed in the order of a stream, and both count as writes.

use std::{
    alloc::{Layout, alloc, dealloc},
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use crate::{
    counters::Counter,
    lock,
    races::{Access, History},
    stream::Stream,
};

/// A NaN in every floating-point type.
const GARBAGE: u8 = 0xff;
const DEVICE_BIT: u64 = 1 << 55;
/// The alignment and size granularity of PyTorch's caching allocator.
const GRANULE: usize = 512;

/// What is allocated, by address.
static ALLOCATED: Mutex<BTreeMap<u64, Arc<Allocation>>> = Mutex::new(BTreeMap::new());

/// Blocks that libtorch has freed, by device and size. Their earlier work may still be queued.
type Cache = BTreeMap<(u32, usize), Vec<Arc<Block>>>;
static CACHE: Mutex<Cache> = Mutex::new(BTreeMap::new());

/// Whether addresses have no memory behind them: everything is counted, nothing is computed.
pub fn is_dry() -> bool {
    static DRY: LazyLock<bool> = LazyLock::new(|| std::env::var_os("NCCL_DOUBLE_DRY").is_some());
    *DRY
}

fn bytes_from_environment(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number of bytes"))
}

pub fn capacity() -> u64 {
    static BYTES: LazyLock<u64> =
        LazyLock::new(|| bytes_from_environment("NCCL_DOUBLE_MEMORY", 80 << 30));
    *BYTES
}

pub fn available() -> u64 {
    static TAKEN: LazyLock<u64> =
        LazyLock::new(|| bytes_from_environment("NCCL_DOUBLE_MEMORY_TAKEN", 0));
    capacity().saturating_sub(*TAKEN + Counter::Allocated.get())
}

/// A range that may be read and written by whoever has it in stream order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub address: u64,
    pub bytes: usize,
}

/// The host memory behind an allocation.
#[derive(Debug)]
struct Block {
    address: u64,
    layout: Layout,
}

impl Block {
    fn new(bytes: usize) -> Option<Arc<Self>> {
        static NEXT_DRY: AtomicU64 = AtomicU64::new(GRANULE as u64);
        let layout = Layout::from_size_align(bytes, GRANULE).ok()?;
        let start = if is_dry() {
            NEXT_DRY.fetch_add((bytes + GRANULE) as u64, SeqCst)
        } else {
            // SAFETY: the size is at least one granule.
            unsafe { alloc(layout) as u64 }
        };
        (start != 0).then(|| Arc::new(Self { address: start | DEVICE_BIT, layout }))
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        if !is_dry() {
            // SAFETY: allocated with this layout.
            unsafe { dealloc(host_pointer(self.address), self.layout) };
        }
    }
}

#[derive(Debug)]
pub struct Allocation {
    pub range: Range,
    block: Arc<Block>,
    history: Mutex<History>,
}

impl Allocation {
    pub fn record(&self, access: Access) {
        lock(&self.history).record(access);
    }

    fn record_write(&self, what: &'static str, stream: &Stream) {
        self.record(Access { what, range: self.range, writes: true, stamp: stream.stamp() });
    }
}

/// This process's file with this prefix in `NCCL_DOUBLE_REFUSALS`.
fn refusal_file(prefix: &str) -> Option<PathBuf> {
    let folder = PathBuf::from(std::env::var_os("NCCL_DOUBLE_REFUSALS")?);
    Some(folder.join(format!("{prefix}{}", std::process::id())))
}

/// Whether NCCL's own allocations fail at this stage of a communicator with so many ranks.
pub fn is_refused_to_nccl(stage: &str, ranks: usize) -> bool {
    let most_ranks = || {
        let text = std::fs::read_to_string(refusal_file("nccl.")?).ok()?;
        text.strip_prefix(stage)?.trim().parse::<usize>().ok()
    };
    most_ranks().is_some_and(|most| ranks > most)
}

/// Whether this process's file in `NCCL_DOUBLE_REFUSALS` makes an allocation fail.
fn is_refused(bytes: u64) -> bool {
    static FILE: LazyLock<Option<PathBuf>> = LazyLock::new(|| refusal_file(""));
    /// The allocations that are left before the first refusal, and the limit after it.
    static REFUSAL: Mutex<Option<(i64, u64)>> = Mutex::new(None);
    let read = || {
        let text = std::fs::read_to_string(FILE.as_ref()?).ok()?;
        let (count, limit) = text.split_once(' ')?;
        count.parse().ok().zip(limit.parse().ok())
    };
    let mut refusal = lock(&REFUSAL);
    *refusal = refusal.or_else(read);
    let Some((left, limit)) = &mut *refusal else { return false };
    *left -= 1;
    *left == -1 || *left < 0 && Counter::Allocated.get() + bytes > *limit
}

/// Registers an allocation in the block that `source` gives for the rounded size.
fn claim(
    bytes: usize,
    source: impl FnOnce(usize) -> Option<Arc<Block>>,
) -> Option<Arc<Allocation>> {
    let rounded = bytes.max(1).checked_next_multiple_of(GRANULE)?;
    let mut allocated = lock(&ALLOCATED);
    static LOST: LazyLock<u64> =
        LazyLock::new(|| bytes_from_environment("NCCL_DOUBLE_MEMORY_LOST", 0));
    if rounded as u64 > available().saturating_sub(*LOST) || is_refused(rounded as u64) {
        return None;
    }
    let block = source(rounded)?;
    Counter::Allocations.add(1);
    Counter::Allocated.add(rounded as u64);
    Counter::PeakAllocated.raise_to(Counter::Allocated.get());
    let range = Range { address: block.address, bytes };
    let allocation = Arc::new(Allocation { range, block, history: Mutex::default() });
    allocated.insert(range.address, Arc::clone(&allocation));
    Some(allocation)
}

fn unregister(address: u64) -> Option<Arc<Allocation>> {
    let allocation = lock(&ALLOCATED).remove(&address)?;
    Counter::Allocated.sub(allocation.block.layout.size() as u64);
    Some(allocation)
}

pub fn allocate(bytes: usize) -> Option<u64> {
    let range = claim(bytes, Block::new)?.range;
    range.fill(GARBAGE);
    Some(range.address)
}

pub fn free(address: u64) -> bool {
    unregister(address).map(|allocation| allocation.range.fill(GARBAGE)).is_some()
}

/// Frees memory after the work that is queued on a stream.
pub fn free_on(stream: &Stream, address: u64) -> bool {
    let Some(allocation) = unregister(address) else { return false };
    allocation.record_write("free", stream);
    stream.run(move || allocation.range.fill(GARBAGE));
    true
}

/// Allocates as PyTorch does: a freed block is reused at once, in default-stream order.
pub fn allocate_cached(device: u32, bytes: usize) -> Option<u64> {
    let cached = |size| lock(&CACHE).get_mut(&(device, size)).and_then(Vec::pop);
    let allocation = claim(bytes, |size| cached(size).or_else(|| Block::new(size)))?;
    let (stream, address) = (Stream::of_device(device), allocation.range.address);
    allocation.record_write("allocation", &stream);
    stream.run(move || allocation.range.fill(GARBAGE));
    Some(address)
}

pub fn free_cached(device: u32, address: u64) {
    let allocation = unregister(address).expect("libtorch frees a block once");
    allocation.record_write("free", &Stream::of_device(device));
    let block = Arc::clone(&allocation.block);
    lock(&CACHE).entry((device, block.layout.size())).or_default().push(block);
}

pub fn empty_cache() {
    let cache = std::mem::take(&mut *lock(&CACHE));
    for ((device, _), blocks) in cache {
        Stream::of_device(device).run(move || drop(blocks));
    }
}

/// What is allocated now.
#[unsafe(no_mangle)]
pub extern "C" fn ncclDoubleAllocations() -> usize {
    lock(&ALLOCATED).len()
}

/// The allocation that an address points into, or just past.
pub fn find(address: u64) -> Option<Arc<Allocation>> {
    let allocated = lock(&ALLOCATED);
    let (_, allocation) = allocated.range(..=address).next_back()?;
    (address <= allocation.range.end()).then(|| Arc::clone(allocation))
}

/// A range of allocated memory, or none.
pub fn range(address: u64, bytes: usize) -> Option<Range> {
    let range = Range { address, bytes };
    find(address)?.range.contains(range).then_some(range)
}

/// Where the bytes of a device address are.
pub fn host_pointer(address: u64) -> *mut u8 {
    (address & !DEVICE_BIT) as *mut u8
}

impl Range {
    pub fn end(self) -> u64 {
        self.address + self.bytes as u64
    }

    pub fn contains(self, other: Self) -> bool {
        self.address <= other.address && other.end() <= self.end()
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.address < other.end() && other.address < self.end()
    }

    fn is_backed(self) -> bool {
        self.bytes > 0 && !(is_dry() && self.address & DEVICE_BIT != 0)
    }

    pub fn read(self) -> Vec<u8> {
        if !self.is_backed() {
            return vec![0; self.bytes];
        }
        // SAFETY: allocated when the range was made; the order of streams keeps others
        // away.
        unsafe { std::slice::from_raw_parts(host_pointer(self.address), self.bytes) }.to_vec()
    }

    pub fn write(self, bytes: &[u8]) {
        assert_eq!(bytes.len(), self.bytes);
        if self.is_backed() {
            // SAFETY: as for `read`.
            unsafe { host_pointer(self.address).copy_from(bytes.as_ptr(), self.bytes) };
        }
    }

    pub fn fill(self, value: u8) {
        if self.is_backed() {
            // SAFETY: as for `read`.
            unsafe { host_pointer(self.address).write_bytes(value, self.bytes) };
        }
    }

    pub fn copy_from(self, source: Self) {
        if self.is_backed() {
            self.write(&source.read());
        }
    }
}
