//! Brings the system calls of simulated threads to the model.
//!
//! Linux turns each call into SIGSYS while a byte of the thread is set; see
//! `Documentation/admin-guide/syscall-user-dispatch.rst`. Three functions of the C library are
//! replaced, because two of them may not enter the kernel, and one must start the thread here.

use super::threads::{self, Turn};
use super::{EPOCH, MS, NOW, calls, outside, with};
use libc::{c_int, c_uint, c_void, pthread_attr_t, pthread_t};
use std::cell::Cell;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

const PR_SET_SYSCALL_USER_DISPATCH: c_int = 59;
/// The length of the C library's code that returns from a signal handler. Its call must pass.
const RESTORER_BYTES: usize = 16;
/// The time that a reading of the clock takes, in ns. A loop that waits for the clock then ends.
const READING: u64 = 100;

type Routine = extern "C" fn(*mut c_void) -> *mut c_void;

thread_local! {
    /// The byte that the kernel reads.
    static IS_ON: Cell<bool> = const { Cell::new(false) };
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// The address of the restorer, and the key whose destructor ends a thread.
static SETUP: OnceLock<(usize, libc::pthread_key_t)> = OnceLock::new();

/// Turns the interception of this thread on or off, and returns the former setting.
pub(super) fn set(is_on: bool) -> bool {
    // SAFETY: the pointer is that of a live cell. Only the kernel reads the value, so the compiler
    // must not drop or move the write.
    IS_ON.with(|cell| unsafe {
        let was_on = cell.as_ptr().read_volatile();
        cell.as_ptr().write_volatile(is_on);
        was_on
    })
}

pub(super) fn install() -> io::Result<()> {
    // SAFETY: zero is a valid `sigaction`, and all pointers outlive their calls.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_call as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO;
        libc::sigaction(libc::SIGSYS, &raw const action, std::ptr::null_mut());
        libc::sigaction(libc::SIGSYS, std::ptr::null(), &raw mut action);
        let mut key = 0;
        libc::pthread_key_create(&raw mut key, Some(on_exit));
        SETUP.get_or_init(|| (action.sa_restorer.map_or(0, |restorer| restorer as usize), key));
    }
    with(|state| state.scheduler.add(0)).adopt();
    begin()
}

fn begin() -> io::Result<()> {
    let (restorer, _) = *SETUP.get().expect("the handler is installed");
    // SAFETY: the byte lives as long as its thread.
    if unsafe { libc::prctl(PR_SET_SYSCALL_USER_DISPATCH, 1, restorer, RESTORER_BYTES, IS_ON.with(Cell::as_ptr)) } < 0 {
        return Err(io::Error::last_os_error());
    }
    IS_SIMULATED.set(true);
    set(true);
    Ok(())
}

extern "C" fn on_call(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
    set(false);
    // SAFETY: the kernel passes the interrupted thread's context, which this thread alone uses.
    // The arguments are those of a system call that the program has made.
    unsafe {
        let errno = *libc::__errno_location();
        let registers = &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs;
        let arguments = [libc::REG_RDI, libc::REG_RSI, libc::REG_RDX, libc::REG_R10, libc::REG_R8, libc::REG_R9];
        let arguments = arguments.map(|index| registers[index as usize]);
        let call = calls::Call::new(registers[libc::REG_RAX as usize], arguments);
        registers[libc::REG_RAX as usize] = call.answer();
        *libc::__errno_location() = errno;
    }
    set(true);
}

struct Start {
    routine: Routine,
    argument: *mut c_void,
    turn: Arc<Turn>,
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut pthread_t,
    attributes: *const pthread_attr_t,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    type Create = unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, Routine, *mut c_void) -> c_int;
    // SAFETY: the C library's function has this type, and gets the caller's arguments, or else a
    // routine together with the box that it takes.
    outside(|| unsafe {
        let create =
            std::mem::transmute::<*mut c_void, Create>(libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr()));
        if !IS_SIMULATED.get() {
            return create(thread, attributes, routine, argument);
        }
        let turn = with(|state| state.scheduler.add(threads::PROCESS.get()));
        let code = create(thread, attributes, start, Box::into_raw(Box::new(Start { routine, argument, turn })).cast());
        assert_eq!(code, 0, "the machine has no memory for a thread");
        code
    })
}

extern "C" fn start(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has passed this box.
    let start = unsafe { Box::from_raw(start.cast::<Start>()) };
    start.turn.wait();
    Arc::clone(&start.turn).adopt();
    // SAFETY: the key exists. Its destructor runs after those of Rust's thread-local values.
    unsafe { libc::pthread_setspecific(SETUP.get().expect("the handler is installed").1, std::ptr::dangling()) };
    let log = with(|state| state.processes[threads::PROCESS.get()].log.clone());
    begin().expect("it has worked for the first thread");
    let _log = log.as_ref().map(tracing::dispatcher::set_default);
    (start.routine)(start.argument)
}

extern "C" fn on_exit(_: *mut c_void) {
    set(false);
    threads::exit();
}

/// Returns the system clock of this thread's host, in ns since 1970.
pub(super) fn system_time() -> u64 {
    (EPOCH + super::now()).saturating_add_signed(threads::SKEW.get())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if !IS_SIMULATED.get() {
        // SAFETY: these are the caller's arguments.
        return if unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } < 0 { -1 } else { 0 };
    }
    let monotonic = NOW.fetch_add(READING, Ordering::Relaxed) + READING;
    let is_system = [libc::CLOCK_REALTIME, libc::CLOCK_REALTIME_COARSE].contains(&clock);
    let ns = if is_system { system_time() } else { monotonic }.cast_signed();
    let second = 1_000 * MS.cast_signed();
    // SAFETY: the caller passes a valid pointer.
    unsafe { *time = libc::timespec { tv_sec: ns / second, tv_nsec: ns % second } };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    // SAFETY: these are the caller's arguments.
    isize::try_from(unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) }).unwrap_or(-1)
}
