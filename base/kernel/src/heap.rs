//! Keeps glibc's allocator from holding memory that a long-lived process no longer uses.
#![cfg_attr(target_env = "gnu", expect(unsafe_code, reason = "I2: this crate makes the system calls of the others"))]

/// Makes all threads share one arena. Otherwise each thread of a burst leaves a partly used one
/// behind. Call this before starting threads. See mallopt(3).
pub fn use_one_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call only sets a parameter of the allocator.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Returns the free pages of the heap to the kernel. See malloc_trim(3).
pub fn release_free_pages() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes the allocator's locks, and touches no memory that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
