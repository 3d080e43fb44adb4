// Lets user-mode-linux 6.1 run on processors with AMX, as a preloaded library.
//
// It keeps the registers of its processes in a buffer that ends after those of AVX-512. The host's
// kernel accepts only the whole XSAVE area, so this pads the buffer with zeros. No process in the
// VM can enable AMX, so no state is lost.

#include <elf.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

// The kernel's stacks are too small for this, and only one of its threads runs at a time.
static char area[1 << 16];
static struct iovec whole = {area, sizeof area};

long ptrace(int request, int pid, void *address, void *data) {
    if (request == PTRACE_SETREGSET && (long)address == NT_X86_XSTATE) {
        struct iovec *part = data;
        if (whole.iov_len == sizeof area) {
            // The host's kernel stores the size of its area.
            syscall(SYS_ptrace, PTRACE_GETREGSET, pid, address, &whole);
            memset(area, 0, sizeof area);
        }
        if (part->iov_len < whole.iov_len) {
            memcpy(area, part->iov_base, part->iov_len);
            data = &whole;
        }
    }
    // Unlike the system call, the C library returns the word that it has read.
    long word;
    if (request >= PTRACE_PEEKTEXT && request <= PTRACE_PEEKUSR) {
        return syscall(SYS_ptrace, request, pid, address, &word) < 0 ? -1 : word;
    }
    return syscall(SYS_ptrace, request, pid, address, data);
}
