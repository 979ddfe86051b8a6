//! A simulated Linux, on which any number of machines run unmodified code in one real thread.
//!
//! A simulated thread is a coroutine. Its system calls go to the [`Kernel`], which decides from the
//! seed which thread runs next, and skips ahead whenever all of them wait. The real kernel rejects
//! every other call, so no real clock, thread, file or random number can get in.
//!
//! | module | contents |
//! |---|---|
//! | `abi` | intercepts calls and switches threads |
//! | `calls` | decodes system calls |
//! | `descriptors` | file descriptors and epoll |
//! | `disk` | a file system with a page cache and a journal |
//! | `net` | TCP |

#[expect(unsafe_code, reason = "replaces functions of the C library")]
mod abi;
#[expect(unsafe_code, reason = "system calls pass raw pointers")]
mod calls;
mod descriptors;
mod disk;
mod net;

use std::{
    collections::{BTreeMap, VecDeque},
    net::Ipv4Addr,
    sync::Mutex,
    time::Duration,
};

use tripod_test_support::random::Random;

pub(crate) use self::{
    abi::{isolate_address_space, run},
    disk::{Disk, DiskFault},
    net::{LinkFault, LinkFaultKind},
};
use self::{descriptors::Descriptors, net::Network};

/// Nanoseconds since the start of the run, on no machine's clock.
pub(crate) type Time = u64;
/// An index into [`Kernel::machines`].
pub(crate) type MachineId = usize;
/// A set of machines, one bit each.
pub(crate) type Machines = u32;
pub(crate) type ProcessId = usize;
type ThreadId = usize;
type Errno = i32;
type Body = Box<dyn FnOnce() + Send>;

pub(crate) const MICROSECOND: Time = 1_000;
pub(crate) const MILLISECOND: Time = 1_000_000;
pub(crate) const SECOND: Time = 1_000_000_000;
/// The wall clock at the start of a run, in seconds since 1970.
pub(crate) const EPOCH_S: i64 = 1_800_000_000;
/// Every monotonic clock starts here, so that subtracting a timeout from it cannot underflow.
const UPTIME: Time = 100_000 * SECOND;

static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

/// Runs `action` on the kernel. It must make no system call.
pub(crate) fn with<T>(action: impl FnOnce(&mut Kernel) -> T) -> T {
    let mut kernel = KERNEL.try_lock().expect("the kernel is not reentrant");
    action(kernel.as_mut().expect("the simulation is running"))
}

pub(crate) fn now() -> Time {
    with(|kernel| kernel.now)
}

pub(crate) async fn sleep(time: Time) {
    tokio::time::sleep(Duration::from_nanos(time)).await;
}

/// Returns a time in `low..=high`. Short times are more likely: each order of magnitude is equally so.
pub(crate) fn log_uniform(random: &mut Random, low: Time, high: Time) -> Time {
    let doublings = (high / low.max(1)).max(1).ilog2() as usize;
    let base = low << random.below(doublings + 1);
    (base + random.bits() % base.max(1)).min(high)
}

pub(crate) struct Machine {
    pub(crate) address: Ipv4Addr,
    pub(crate) is_on: bool,
    pub(crate) disk: Disk,
    /// The usual duration of a sync.
    pub(crate) sync_time: Time,
    pub(crate) cores: usize,
    /// How much faster its clocks run, in parts per million. Must not change once it runs.
    pub(crate) drift_ppm: i64,
    /// The error of its wall clock, in nanoseconds.
    pub(crate) wall_offset: i64,
    /// Changes to its disk until these machines lose power.
    pub(crate) power_cut_after: Option<(usize, Machines)>,
    /// Bytes that it has been sent on each port.
    pub(crate) received: BTreeMap<u16, u64>,
    /// How often its threads polled in vain without waiting, by simulated second.
    pub(crate) busy_polls: BTreeMap<u64, u64>,
}

impl Machine {
    pub(crate) fn new(address: Ipv4Addr) -> Self {
        Self {
            address,
            is_on: true,
            disk: Disk::default(),
            sync_time: MILLISECOND,
            cores: 1,
            drift_ppm: 0,
            busy_polls: BTreeMap::new(),
            wall_offset: 0,
            power_cut_after: None,
            received: BTreeMap::new(),
        }
    }

    fn monotonic(&self, now: Time) -> Time {
        let drift = i128::from(now) * i128::from(self.drift_ppm) / 1_000_000;
        (UPTIME + now).saturating_add_signed(drift as i64)
    }

    fn wall(&self, now: Time) -> Time {
        let since_start = self.monotonic(now) - UPTIME;
        (EPOCH_S.unsigned_abs() * SECOND + since_start).saturating_add_signed(self.wall_offset)
    }

    /// Converts a duration on this machine's clock, rounding up.
    fn true_duration(&self, duration: Time) -> Time {
        let scaled = i128::from(duration) * 1_000_000 / i128::from(1_000_000 + self.drift_ppm);
        Time::try_from(scaled + 2).unwrap_or(Time::MAX)
    }
}

struct Process {
    machine: MachineId,
    is_alive: bool,
    pauses: u32,
    /// Threads that became runnable during a pause.
    held: Vec<ThreadId>,
}

#[derive(Default)]
struct Thread {
    process: ProcessId,
    is_waiting: bool,
    has_exited: bool,
    /// The key of its timeout in [`Kernel::events`].
    timer: Option<(Time, u64)>,
    joiner: Option<ThreadId>,
}

enum Event {
    Wake(ThreadId),
    Net(net::Event),
}

pub(crate) struct Kernel {
    pub(crate) now: Time,
    pub(crate) machines: Vec<Machine>,
    pub(crate) net: Network,
    pub(crate) disk_faults: BTreeMap<(usize, MachineId), DiskFault>,
    /// How often each kind of fault has affected something.
    pub(crate) effects: BTreeMap<&'static str, u64>,
    /// A hash of every scheduling decision, and of all bytes sent and written.
    pub(crate) trace: u64,
    pub(crate) calls: u64,
    /// The chance that a thread loses the CPU after it has woken another.
    pub(crate) preemption_percent: usize,
    pub(crate) random: Random,
    events: BTreeMap<(Time, u64), Event>,
    next_event: u64,
    processes: Vec<Process>,
    threads: Vec<Thread>,
    /// Threads that have no coroutine yet.
    spawned: Vec<Body>,
    runnable: Vec<ThreadId>,
    current: ThreadId,
    futexes: BTreeMap<usize, VecDeque<ThreadId>>,
    descriptors: Descriptors,
}

impl Kernel {
    pub(crate) fn new(random: Random) -> Self {
        Self {
            now: 0,
            machines: Vec::new(),
            net: Network::default(),
            disk_faults: BTreeMap::new(),
            effects: BTreeMap::new(),
            trace: 0,
            calls: 0,
            preemption_percent: 0,
            random,
            events: BTreeMap::new(),
            next_event: 0,
            processes: Vec::new(),
            threads: Vec::new(),
            spawned: Vec::new(),
            runnable: Vec::new(),
            current: 0,
            futexes: BTreeMap::new(),
            descriptors: Descriptors::default(),
        }
    }

    /// Starts a process, which ends when `main` returns.
    pub(crate) fn spawn(
        &mut self,
        machine: MachineId,
        main: impl FnOnce() + Send + 'static,
    ) -> ProcessId {
        let process = self.processes.len();
        self.processes.push(Process { machine, is_alive: true, pauses: 0, held: Vec::new() });
        let body = move || {
            main();
            with(|kernel| kernel.kill(process));
        };
        self.spawn_thread(process, Box::new(body));
        process
    }

    pub(crate) fn is_alive(&self, process: ProcessId) -> bool {
        self.processes[process].is_alive
    }

    /// Ends a process as `SIGKILL` does. No destructor runs, so its memory is leaked.
    pub(crate) fn kill(&mut self, process: ProcessId) {
        self.processes[process].is_alive = false;
        self.close_all(process);
    }

    /// Stops a process until [`Kernel::resume`] has been called as many times.
    pub(crate) fn pause(&mut self, process: ProcessId) {
        self.processes[process].pauses += 1;
    }

    pub(crate) fn resume(&mut self, process: ProcessId) {
        let process = &mut self.processes[process];
        process.pauses -= 1;
        self.runnable.append(&mut process.held);
    }

    /// Turns machines off. Their peers are not told, and unsynced data is lost or torn.
    pub(crate) fn cut_power(&mut self, machines: Machines) {
        for machine in (0..self.machines.len()).filter(|machine| machines >> machine & 1 == 1) {
            self.drop_sockets(machine);
            for process in 0..self.processes.len() {
                if self.processes[process].machine == machine && self.is_alive(process) {
                    self.kill(process);
                }
            }
            let machine = &mut self.machines[machine];
            (machine.is_on, machine.power_cut_after) = (false, None);
            if machine.disk.lose_power(&mut self.random) {
                self.record_effect("lost or torn write");
            }
        }
    }

    /// Counts the run if a monotonic clock has moved away from the true time.
    pub(crate) fn record_drift(&mut self) {
        if self.machines.iter().any(|machine| machine.monotonic(self.now) != UPTIME + self.now) {
            self.record_effect("clock drift");
        }
    }

    pub(crate) fn record_effect(&mut self, kind: &'static str) {
        *self.effects.entry(kind).or_default() += 1;
    }

    /// Returns the machine of the calling thread.
    pub(crate) fn machine_id(&self) -> MachineId {
        self.processes[self.process_id()].machine
    }

    fn machine(&mut self) -> &mut Machine {
        let machine = self.machine_id();
        &mut self.machines[machine]
    }

    fn process_id(&self) -> ProcessId {
        self.threads[self.current].process
    }

    fn mix(&mut self, value: u64) {
        self.trace = (self.trace.rotate_left(5) ^ value).wrapping_mul(0x517c_c1b7_2722_0a95);
    }

    fn mix_bytes(&mut self, bytes: &[u8]) {
        self.mix(crc32c::crc32c(bytes).into());
    }

    fn spawn_thread(&mut self, process: ProcessId, body: Body) -> ThreadId {
        self.threads.push(Thread { process, ..Thread::default() });
        self.spawned.push(body);
        self.runnable.push(self.threads.len() - 1);
        self.threads.len() - 1
    }

    fn schedule(&mut self, at: Time, event: Event) -> (Time, u64) {
        self.next_event += 1;
        self.events.insert((at, self.next_event), event);
        (at, self.next_event)
    }

    /// Marks the current thread as waiting, for at most `timeout`. It must then suspend itself.
    fn begin_wait(&mut self, timeout: Option<Time>) {
        let (current, now) = (self.current, self.now);
        let timer = timeout.map(|it| self.schedule(now.saturating_add(it), Event::Wake(current)));
        let thread = &mut self.threads[current];
        (thread.is_waiting, thread.timer) = (true, timer);
    }

    fn wake(&mut self, id: ThreadId) {
        let thread = &mut self.threads[id];
        if let Some(timer) = thread.timer.take() {
            self.events.remove(&timer);
        }
        if std::mem::take(&mut thread.is_waiting) {
            self.runnable.push(id);
        }
    }

    fn wake_futex(&mut self, address: usize, count: usize) -> usize {
        let mut woken = 0;
        while woken < count
            && let Some(thread) = self.futexes.get_mut(&address).and_then(VecDeque::pop_front)
        {
            woken += usize::from(self.is_alive(self.threads[thread].process));
            self.wake(thread);
        }
        woken
    }

    /// Removes the current thread from the queue of a futex. Returns whether it was still there.
    fn leave_futex(&mut self, address: usize) -> bool {
        let Some(queue) = self.futexes.get_mut(&address) else { return false };
        let position = queue.iter().position(|thread| *thread == self.current);
        let was_queued = position.and_then(|position| queue.remove(position)).is_some();
        if queue.is_empty() {
            self.futexes.remove(&address);
        }
        was_queued
    }

    fn exit_thread(&mut self) {
        let thread = &mut self.threads[self.current];
        thread.has_exited = true;
        if let Some(joiner) = thread.joiner {
            self.wake(joiner);
        }
    }

    /// Advances to the next thread that runs. Returns `None` if nothing can ever run again.
    fn next_thread(&mut self) -> Option<ThreadId> {
        loop {
            while let Some(event) = self.events.first_entry()
                && (event.key().0 <= self.now || self.runnable.is_empty())
            {
                self.now = self.now.max(event.key().0);
                match event.remove() {
                    Event::Wake(thread) => self.wake(thread),
                    Event::Net(event) => self.handle_net(event),
                }
            }
            if self.runnable.is_empty() {
                return None;
            }
            let thread = self.runnable.swap_remove(self.random.below(self.runnable.len()));
            let process = &mut self.processes[self.threads[thread].process];
            if process.pauses > 0 {
                process.held.push(thread);
            } else if process.is_alive {
                self.current = thread;
                self.mix(self.now ^ thread as u64);
                return Some(thread);
            }
        }
    }
}

/// Suspends the current thread until it is woken, or for `timeout`.
fn wait(timeout: Option<Time>) {
    with(|kernel| kernel.begin_wait(timeout));
    abi::suspend();
}

/// Lets other threads run, as a real scheduler may at any time, and rarely for milliseconds.
///
/// Not every call may do this. Machines share the process-wide locks of libraries, so a thread
/// that was killed while it held one would block all the others.
fn maybe_preempt() {
    let delay = with(|kernel| {
        let is_stalled = kernel.preemption_percent > 0 && kernel.random.below(5_000) == 0;
        if is_stalled {
            return Some(log_uniform(&mut kernel.random, 100 * MICROSECOND, 20 * MILLISECOND));
        }
        kernel.random.chance(kernel.preemption_percent).then_some(0)
    });
    if delay.is_some() {
        wait(delay);
    }
}

/// Returns whether the caller runs inside the kernel.
pub(crate) fn is_busy() -> bool {
    KERNEL.try_lock().is_err()
}

/// Starts a process on `machine` that runs a future, as `#[tokio::main]` does.
pub(crate) fn spawn<F: Future<Output = ()>>(
    machine: MachineId,
    main: impl FnOnce() -> F + Send + 'static,
) -> ProcessId {
    with(|kernel| kernel.spawn(machine, move || block_on(main())))
}

/// Runs a future until it ends. The runtime is leaked, as it is when a process exits.
pub(crate) fn block_on(main: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build_local(Default::default());
    Box::leak(Box::new(runtime.expect("the kernel supports epoll"))).block_on(main);
}
