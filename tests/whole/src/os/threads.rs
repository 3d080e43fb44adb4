//! Decides which thread runs. Time passes only while none can.

use super::calls::{self, Call};
use super::{NOW, Pid, State, now, with};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Descriptors are polled at least after this many switches, even if other threads can run.
const POLL_EVERY: u64 = 32;

thread_local! {
    static OWN: Cell<u64> = const { Cell::new(0) };
    pub(super) static PROCESS: Cell<Pid> = const { Cell::new(0) };
    /// The error of the system clock of this thread's host, as of its last switch.
    pub(super) static SKEW: Cell<i64> = const { Cell::new(0) };
}

/// The event that lets a thread run before its deadline.
pub(super) enum Wait {
    /// The thread can run.
    Nothing,
    Time,
    Futex(i64),
    /// The kernel wakes this futex when a thread has ended.
    Join,
    Descriptors(Vec<libc::pollfd>),
}

struct Thread {
    turn: Arc<Turn>,
    wait: Wait,
    deadline: u64,
    has_timed_out: bool,
}

/// The permission of one thread to run.
pub(super) struct Turn {
    id: u64,
    process: Pid,
    is_given: AtomicU32,
}

#[derive(Default)]
pub(super) struct Scheduler {
    /// Ordered by id.
    threads: Vec<Thread>,
    started: u64,
    switches: u64,
    /// The kernel's id of a thread that has given up its turn, and may not have ended yet.
    exiting: Option<i64>,
    pub(super) history: u64,
}

impl Turn {
    fn futex(&self, operation: libc::c_int, value: i64) {
        let address = self.is_given.as_ptr() as i64;
        // SAFETY: the address is that of a live integer.
        unsafe { Call::new(libc::SYS_futex, [address, (operation | libc::FUTEX_PRIVATE_FLAG).into(), value, 0, 0, 0]) }
            .pass();
    }

    fn give(&self) {
        self.is_given.store(1, Ordering::Release);
        self.futex(libc::FUTEX_WAKE, 1);
    }

    pub(super) fn wait(&self) {
        while self.is_given.swap(0, Ordering::Acquire) == 0 {
            self.futex(libc::FUTEX_WAIT, 0);
        }
        if let Some(thread) = with(|state| state.scheduler.exiting.take()) {
            while calls::has_thread(thread) {
                std::thread::yield_now();
            }
        }
    }

    /// Makes this the turn of the calling thread.
    pub(super) fn adopt(self: Arc<Self>) {
        OWN.set(self.id);
        PROCESS.set(self.process);
        with(State::read_skew);
    }
}

impl Scheduler {
    pub(super) fn add(&mut self, process: Pid) -> Arc<Turn> {
        self.started += 1;
        let turn = Arc::new(Turn { id: self.started, process, is_given: AtomicU32::new(0) });
        self.threads.push(Thread { turn: Arc::clone(&turn), wait: Wait::Nothing, deadline: 0, has_timed_out: false });
        turn
    }

    /// Never runs the threads of a process again.
    pub(super) fn forget(&mut self, process: Pid) {
        self.threads.retain(|thread| thread.turn.process != process);
    }

    /// Lets up to `count` threads run that wait for the futex at `address`. Returns their number.
    pub(super) fn wake(&mut self, address: i64, count: usize) -> usize {
        let waiting =
            self.threads.iter_mut().filter(|thread| matches!(thread.wait, Wait::Futex(own) if own == address));
        waiting.take(count).map(|thread| thread.wait = Wait::Nothing).count()
    }

    fn own(&mut self) -> Option<&mut Thread> {
        let index = self.threads.binary_search_by_key(&OWN.get(), |thread| thread.turn.id).ok()?;
        Some(&mut self.threads[index])
    }

    fn poll(&mut self) {
        let mut all = Vec::new();
        for thread in &self.threads {
            if let Wait::Descriptors(own) = &thread.wait {
                all.extend_from_slice(own);
            }
        }
        if calls::poll(&mut all) == 0 {
            return;
        }
        let mut results = all.iter();
        for thread in &mut self.threads {
            if let Wait::Descriptors(own) = &thread.wait
                && results.by_ref().take(own.len()).filter(|result| result.revents != 0).count() > 0
            {
                thread.wait = Wait::Nothing;
            }
        }
    }
}

impl State {
    fn read_skew(&mut self) {
        SKEW.set(self.own_host().map_or(0, |host| self.hosts[host].skew));
    }

    /// Returns the turn of a thread that can run, after as much time as that takes.
    fn choose(&mut self) -> Arc<Turn> {
        self.scheduler.switches += 1;
        let mut has_polled = false;
        let mut is_polling = self.scheduler.switches.is_multiple_of(POLL_EVERY);
        let mut ready = Vec::new();
        loop {
            if is_polling {
                self.network.deliver(&self.hosts, &mut self.random);
                self.scheduler.poll();
                has_polled = true;
            }
            let now = now();
            let mut next = u64::MAX;
            for (index, thread) in self.scheduler.threads.iter_mut().enumerate() {
                if self.processes[thread.turn.process].host.is_some_and(|host| self.hosts[host].is_paused) {
                    continue;
                }
                match thread.wait {
                    Wait::Nothing => ready.push(index),
                    _ if thread.deadline <= now => {
                        (thread.wait, thread.has_timed_out) = (Wait::Nothing, true);
                        ready.push(index);
                    }
                    _ => next = next.min(thread.deadline),
                }
            }
            if !ready.is_empty() {
                let turn = &self.scheduler.threads[self.random.pick(&ready)].turn;
                let history = &mut self.scheduler.history;
                *history = (history.rotate_left(5) ^ turn.id ^ (now << 16)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                return Arc::clone(turn);
            }
            is_polling = !has_polled;
            if has_polled {
                let packet = self.network.next_due(&self.hosts);
                assert!(next.min(packet) < u64::MAX, "all threads wait for each other");
                NOW.store(next.min(packet).max(now), Ordering::Relaxed);
                is_polling = packet <= next;
            }
        }
    }
}

/// Lets other threads run until the event or the deadline has come. Returns false for the deadline.
pub(super) fn park(wait: Wait, deadline: u64) -> bool {
    let (own, next) = with(|state| {
        let own = state.scheduler.own().map(|own| {
            (own.wait, own.deadline, own.has_timed_out) = (wait, deadline, false);
            Arc::clone(&own.turn)
        });
        (own, state.choose())
    });
    let Some(own) = own else {
        // This thread has cut the power of its own host.
        next.give();
        loop {
            Turn { id: 0, process: 0, is_given: AtomicU32::new(0) }.wait();
        }
    };
    if own.id != next.id {
        next.give();
        own.wait();
    }
    with(|state| {
        state.read_skew();
        state.scheduler.own().is_some_and(|own| !own.has_timed_out)
    })
}

pub(super) fn sleep(ns: u64) {
    park(Wait::Time, now().saturating_add(ns));
}

/// Passes the turn of a thread that is about to end.
pub(super) fn exit() {
    with(|state| {
        let scheduler = &mut state.scheduler;
        scheduler.threads.retain(|thread| thread.turn.id != OWN.get());
        let joining = scheduler.threads.iter_mut().filter(|thread| matches!(thread.wait, Wait::Join));
        joining.for_each(|thread| thread.wait = Wait::Nothing);
        scheduler.exiting = Some(calls::thread_id());
        state.choose()
    })
    .give();
}
