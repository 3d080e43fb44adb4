//! A memory allocator for a small program with one thread.
//!
//! Small blocks are grouped in size classes. They come from a static arena first, and then from
//! large mmap chunks, so short commands need no system call. Freed blocks are reused through
//! per-class free lists, so long-running commands do not grow. Small blocks are never returned to
//! the kernel.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::UnsafeCell;
use std::ptr::null_mut;

/// Size of the static arena. Most commands use about half of it.
const FIRST_LEN: usize = 256 * 1024;

/// Size of each chunk mapped once the static arena is full.
const PIECE_LEN: usize = 1 << 20;

/// Alignment and size granularity of small blocks.
const GRAIN: usize = 16;

/// Allocations up to this size are rounded up to a multiple of [`GRAIN`] (16 bytes). Larger ones
/// are rounded up to a power of two.
const FINE_MAX: usize = 1024;
const FINE: usize = FINE_MAX / GRAIN;

/// Blocks larger than this get their own mapping.
const SMALL_MAX: usize = 128 * 1024;
const CLASSES: usize = FINE + 7;

#[repr(C, align(4096))]
struct First(UnsafeCell<[u8; FIRST_LEN]>);

// SAFETY: only the allocator accesses the arena, and the program is single-threaded.
unsafe impl Sync for First {}

static FIRST: First = First(UnsafeCell::new([0; FIRST_LEN]));

struct State {
    /// The start of the memory that has not been handed out yet. `next..end` is the unused, zeroed
    /// part of the allocator's current chunk. Both are 0 before the first allocation.
    next: usize,
    end: usize,
    /// The head of each size class's free list. A free block stores the address of the next one.
    free: [usize; CLASSES],
}

/// A global allocator for single-threaded programs only.
#[derive(Debug)]
pub struct OneThread {
    state: UnsafeCell<State>,
}

// SAFETY: the program is single-threaded, and forked children get their own copy of the allocator.
unsafe impl Sync for OneThread {}

/// Returns the size class index and the rounded-up block size for an allocation of `size` bytes.
/// Returns `None` for a large allocation, which gets its own mmap region.
#[inline(always)]
fn class(size: usize) -> Option<(usize, usize)> {
    if size <= FINE_MAX {
        let grains = size.div_ceil(GRAIN).max(1);
        return Some((grains - 1, grains * GRAIN));
    }
    let whole = size.checked_next_power_of_two().filter(|whole| *whole <= SMALL_MAX)?;
    let over = usize::try_from(whole.trailing_zeros() - FINE_MAX.trailing_zeros()).unwrap_or(0);
    Some((FINE + over - 1, whole))
}

fn map(size: usize) -> usize {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the kernel picks the address, so no existing mapping is affected.
    let at = unsafe { libc::mmap(null_mut(), size, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
    if at == libc::MAP_FAILED { 0 } else { at as usize }
}

impl OneThread {
    /// Creates an empty allocator.
    #[expect(clippy::new_without_default, reason = "made once, as a static")]
    pub const fn new() -> Self {
        Self { state: UnsafeCell::new(State { next: 0, end: 0, free: [0; CLASSES] }) }
    }

    /// Allocates `size` bytes of unused, zeroed memory. Returns 0 if out of memory.
    fn fresh(state: &mut State, size: usize) -> usize {
        if state.next == 0 {
            state.next = FIRST.0.get() as usize;
            state.end = state.next + FIRST_LEN;
        }
        if state.end - state.next < size {
            let piece = map(PIECE_LEN);
            if piece == 0 {
                return 0;
            }
            (state.next, state.end) = (piece, piece + PIECE_LEN);
        }
        let at = state.next;
        state.next += size;
        at
    }
}

// SAFETY: every block has at least the requested size, never moves, and is not reused until it is
// freed. Small blocks are aligned to `GRAIN` and large ones to a page. A request for a larger
// alignment returns null. `dealloc` finds the right free list because the caller passes the same
// layout as to `alloc`.
unsafe impl GlobalAlloc for OneThread {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() > GRAIN {
            return if layout.align() <= 4096 { map(layout.size().max(1)) as *mut u8 } else { null_mut() };
        }
        let Some((class, size)) = class(layout.size()) else { return map(layout.size()) as *mut u8 };
        // SAFETY: `state` is the only reference to the allocator's state. The program is
        // single-threaded, and nothing below calls back into the allocator.
        let state = unsafe { &mut *self.state.get() };
        match state.free[class] {
            0 => Self::fresh(state, size) as *mut u8,
            block => {
                // SAFETY: `block` is on a free list, so `dealloc` has stored the address of the
                // next free block (or 0) in its first word.
                state.free[class] = unsafe { *(block as *const usize) };
                block as *mut u8
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let is_used = layout.align() <= GRAIN
            && class(layout.size()).is_some_and(|(class, _)| {
                // SAFETY: the program is single-threaded, so nothing modifies the allocator's state
                // during this read.
                unsafe { (&*self.state.get()).free[class] != 0 }
            });
        // SAFETY: the caller guarantees a valid layout.
        let block = unsafe { self.alloc(layout) };
        if is_used {
            // SAFETY: the block came from a free list, so it is non-null and large enough.
            unsafe { block.write_bytes(0, layout.size()) };
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match class(layout.size()).filter(|_| layout.align() <= GRAIN) {
            // SAFETY: a block of this layout has its own mapping, which `alloc` created with the
            // same size.
            None => unsafe {
                libc::munmap(block.cast(), layout.size().max(1));
            },
            Some((class, _)) => {
                // SAFETY: the program is single-threaded, so this is the only reference to the
                // allocator's state. Every block is large enough to store the address of the next
                // free block.
                unsafe {
                    let state = &mut *self.state.get();
                    *block.cast::<usize>() = state.free[class];
                    state.free[class] = block as usize;
                }
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let before = class(layout.size()).filter(|_| layout.align() <= GRAIN);
        let after = class(size).filter(|_| layout.align() <= GRAIN);
        match (before, after) {
            (Some(before), Some(after)) if before == after => return block,
            (None, None) => {
                // SAFETY: `block` has its own mapping, which `alloc` created with the size in
                // `layout`.
                let moved = unsafe { libc::mremap(block.cast(), layout.size().max(1), size, libc::MREMAP_MAYMOVE) };
                return if moved == libc::MAP_FAILED { null_mut() } else { moved.cast() };
            }
            _ => {}
        }
        // SAFETY: the caller guarantees that `size` is valid for this alignment.
        let wanted = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        // SAFETY: the old and new blocks are separate allocations, and each is at least as long as
        // the number of bytes copied. The old block is freed with the layout it was allocated with.
        unsafe {
            let moved = self.alloc(wanted);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, layout.size().min(size));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_classes_cover_all_small_sizes() {
        let mut last = 0;
        for size in 1..=SMALL_MAX {
            let (class, whole) = class(size).unwrap();
            assert!(whole >= size && whole % GRAIN == 0 && class >= last && class < CLASSES, "{size}");
            last = class;
        }
        assert_eq!(last, CLASSES - 1);
        assert_eq!(class(SMALL_MAX + 1), None);
    }

    #[test]
    fn blocks_are_reused_zeroed_and_resized_correctly() {
        let memory = OneThread::new();
        let layout = |size| Layout::from_size_align(size, 8).unwrap();
        // SAFETY: each block is accessed only within its bounds and is freed at most once, with the
        // layout it was allocated with.
        unsafe {
            let one = memory.alloc(layout(100));
            one.write_bytes(7, 100);
            memory.dealloc(one, layout(100));
            assert_eq!(memory.alloc_zeroed(layout(100)), one);
            assert_eq!(std::slice::from_raw_parts(one, 100), [0; 100]);
            one.write_bytes(9, 100);
            let mut block = one;
            let mut size = 100;
            for next in [112, 2000, 60_000, 200_000, 400_000, 150_000, 90_000, 10] {
                block = memory.realloc(block, layout(size), next);
                size = next;
                assert_eq!(*block, 9);
                assert_eq!(*block.add(9), 9);
                block.add(size - 1).write(9);
            }
            memory.dealloc(block, layout(size));
            let aligned = Layout::from_size_align(64, 256).unwrap();
            let block = memory.alloc(aligned);
            assert_eq!(block as usize % 256, 0);
            memory.dealloc(block, aligned);
        }
    }
}
