//! A `memcpy` for short strings, which replaces musl's.
//!
//! musl copies with `rep movs`, which takes dozens of cycles to start. Nearly all copies in the
//! runtime are paths and names of a few bytes.

/// Copies `length` bytes and returns `to`. The ranges may overlap if `to` is the lower address,
/// because musl's `memmove` relies on that.
///
/// # Safety
///
/// `from` must be readable and `to` writable for `length` bytes.
#[unsafe(naked)]
unsafe extern "C" fn copy(to: *mut u8, from: *const u8, length: usize) -> *mut u8 {
    // Each case loads the last piece first and stores it last, so that pieces may overlap.
    std::arch::naked_asm!(
        "mov rax, rdi",
        "cmp rdx, 16; jb 3f",
        "movups xmm1, [rsi + rdx - 16]; sub rdx, 16; xor ecx, ecx",
        "2: movups xmm0, [rsi + rcx]; movups [rdi + rcx], xmm0; add rcx, 16; cmp rcx, rdx; jb 2b",
        "movups [rdi + rdx], xmm1; ret",
        "3: cmp edx, 8; jb 4f",
        "mov r8, [rsi + rdx - 8]; mov rcx, [rsi]; mov [rdi], rcx; mov [rdi + rdx - 8], r8; ret",
        "4: cmp edx, 4; jb 5f",
        "mov r8d, [rsi + rdx - 4]; mov ecx, [rsi]; mov [rdi], ecx; mov [rdi + rdx - 4], r8d; ret",
        "5: test edx, edx; jz 6f",
        "movzx r8d, byte ptr [rsi + rdx - 1]; movzx ecx, byte ptr [rsi]",
        "mov r9d, edx; shr r9d, 1; movzx esi, byte ptr [rsi + r9]",
        "mov [rdi], cl; mov [rdi + r9], sil; mov [rdi + rdx - 1], r8b",
        "6: ret",
    )
}

// musl defines both names in one object file, so both must be replaced.
#[cfg(all(feature = "musl", not(test)))]
std::arch::global_asm!(".globl memcpy, __memcpy_fwd", "memcpy:", "__memcpy_fwd:", "jmp {}", sym copy);

#[cfg(test)]
mod tests {
    #[test]
    fn every_length_and_forward_overlap_is_copied_exactly() {
        for length in 0..=80 {
            for distance in 0..=100 {
                let mut bytes: Vec<u8> = (0..=255).collect();
                let mut expected = bytes.clone();
                expected.copy_within(20 + distance..20 + distance + length, 20);
                let to = bytes.as_mut_ptr().wrapping_add(20);
                // SAFETY: both ranges end before byte 200 of the 256.
                assert_eq!(unsafe { super::copy(to, to.add(distance), length) }, to);
                assert_eq!(bytes, expected, "{length} bytes over {distance}");
            }
        }
    }
}
