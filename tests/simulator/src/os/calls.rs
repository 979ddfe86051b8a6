//! The system calls that Tripod and its libraries make. Any other one ends the run.

use std::{
    ffi::{CStr, c_long},
    mem,
    net::SocketAddrV4,
    slice,
};

use super::{
    DiskFault, Errno, Kernel, MICROSECOND, MILLISECOND, SECOND, Time,
    descriptors::{Fd, Object},
    disk::{self, InodeId, Name, ROOT},
    maybe_preempt, wait, with,
};

/// The time that a call takes. Reading a clock takes none, so that logging changes nothing.
const CALL_TIME: Time = MICROSECOND;
const OPEN_FILES_MAX: u64 = 65_536;

type Arguments = [usize; 6];
type Outcome = Result<usize, Errno>;

/// Performs a system call, and returns its result or the negated error number.
///
/// # Safety
/// The arguments must be valid for that call on Linux.
pub(super) unsafe fn perform(number: c_long, arguments: Arguments) -> c_long {
    if number != libc::SYS_clock_gettime {
        with(|kernel| (kernel.now, kernel.calls) = (kernel.now + CALL_TIME, kernel.calls + 1));
    }
    // SAFETY: passed on from the caller, here and in every function below.
    let outcome = unsafe {
        thread_call(number, arguments)
            .or_else(|| descriptor_call(number, arguments))
            .or_else(|| socket_call(number, arguments))
            .or_else(|| file_call(number, arguments))
    };
    match outcome {
        Some(Ok(result)) => result as c_long,
        Some(Err(error)) => -c_long::from(error),
        None => panic!("system call {number} is not simulated"),
    }
}

unsafe fn pointee<'a, T>(pointer: usize) -> Option<&'a mut T> {
    unsafe { (pointer as *mut T).as_mut() }
}

unsafe fn store<T>(pointer: usize, value: T) -> Outcome {
    if pointer != 0 {
        unsafe { (pointer as *mut T).write_unaligned(value) };
    }
    Ok(0)
}

unsafe fn buffer<'a>(pointer: usize, len: usize) -> &'a mut [u8] {
    unsafe { slice::from_raw_parts_mut(pointer.max(1) as *mut u8, len) }
}

unsafe fn bytes<'a>(pointer: usize, len: usize) -> &'a [u8] {
    unsafe { slice::from_raw_parts(pointer.max(1) as *const u8, len) }
}

unsafe fn gather(vectors: usize, count: usize) -> Vec<u8> {
    let vectors = unsafe { slice::from_raw_parts(vectors as *const libc::iovec, count) };
    let parts = vectors.iter().map(|it| unsafe { bytes(it.iov_base as usize, it.iov_len) });
    parts.collect::<Vec<_>>().concat()
}

unsafe fn text<'a>(pointer: usize) -> &'a str {
    unsafe { CStr::from_ptr(pointer as *const _) }.to_str().expect("paths are UTF-8")
}

unsafe fn duration(pointer: usize) -> Option<Time> {
    let time = unsafe { pointee::<libc::timespec>(pointer) }?;
    Some((time.tv_sec as Time).saturating_mul(SECOND).saturating_add(time.tv_nsec as Time))
}

/// Waits for at most `timeout` on the local clock.
fn wait_locally(timeout: Option<Time>) {
    wait(timeout.map(|timeout| with(|kernel| kernel.machine().true_duration(timeout))));
}

fn monotonic() -> Time {
    with(|kernel| kernel.machines[kernel.machine_id()].monotonic(kernel.now))
}

unsafe fn thread_call(number: c_long, [a, b, c, d, ..]: Arguments) -> Option<Outcome> {
    Some(unsafe {
        match number {
            libc::SYS_clock_gettime => {
                let time = match a as i32 {
                    libc::CLOCK_REALTIME => with(|it| it.machines[it.machine_id()].wall(it.now)),
                    _ => monotonic(),
                };
                let (tv_sec, tv_nsec) = ((time / SECOND) as i64, (time % SECOND) as i64);
                store(b, libc::timespec { tv_sec, tv_nsec })
            }
            libc::SYS_futex => futex(a, b as i32, c as u32, duration_if_waiting(b as i32, d)),
            libc::SYS_clock_nanosleep => {
                let start = if b as i32 == libc::TIMER_ABSTIME { monotonic() } else { 0 };
                wait_locally(duration(c).map(|time| time.saturating_sub(start)));
                Ok(0)
            }
            libc::SYS_sched_yield => {
                wait(Some(0));
                Ok(0)
            }
            libc::SYS_sched_getaffinity => {
                buffer(c, b).fill(0);
                buffer(c, b)[0] = (1 << with(|kernel| kernel.machine().cores)) - 1;
                Ok(b)
            }
            libc::SYS_getrandom => with(|kernel| {
                buffer(a, b).fill_with(|| kernel.random.bits() as u8);
                Ok(b)
            }),
            libc::SYS_getpid => Ok(1 + with(|kernel| kernel.process_id())),
            libc::SYS_gettid => Ok(1 + with(|kernel| kernel.current)),
            libc::SYS_prlimit64 => {
                store(d, libc::rlimit { rlim_cur: OPEN_FILES_MAX, rlim_max: OPEN_FILES_MAX })
            }
            // Claims that the thread has a signal stack, so that it does not map one.
            libc::SYS_sigaltstack => store(b, mem::zeroed::<libc::stack_t>()),
            libc::SYS_prctl | libc::SYS_setpriority => Ok(0),
            _ => return None,
        }
    })
}

fn futex_command(operation: i32) -> i32 {
    operation & !(libc::FUTEX_PRIVATE_FLAG | libc::FUTEX_CLOCK_REALTIME)
}

unsafe fn duration_if_waiting(operation: i32, pointer: usize) -> Option<Time> {
    match futex_command(operation) {
        libc::FUTEX_WAIT => unsafe { duration(pointer) },
        libc::FUTEX_WAIT_BITSET => Some(unsafe { duration(pointer) }?.saturating_sub(monotonic())),
        _ => None,
    }
}

unsafe fn futex(address: usize, operation: i32, value: u32, timeout: Option<Time>) -> Outcome {
    if futex_command(operation) == libc::FUTEX_WAKE {
        let woken = with(|kernel| kernel.wake_futex(address, value as usize));
        maybe_preempt();
        return Ok(woken);
    }
    if unsafe { (address as *const u32).read_volatile() } != value {
        return Err(libc::EAGAIN);
    }
    with(|kernel| kernel.futexes.entry(address).or_default().push_back(kernel.current));
    wait_locally(timeout);
    if with(|kernel| kernel.leave_futex(address)) { Err(libc::ETIMEDOUT) } else { Ok(0) }
}

unsafe fn descriptor_call(number: c_long, [a, b, c, d, ..]: Arguments) -> Option<Outcome> {
    let fd = a as Fd;
    Some(unsafe {
        match number {
            libc::SYS_epoll_wait => {
                epoll_wait(fd, slice::from_raw_parts_mut(b as *mut _, c as u32 as usize), d as i32)
            }
            libc::SYS_epoll_create1 => Ok(with(Kernel::create_poll) as usize),
            libc::SYS_epoll_ctl => {
                let is_removal = b as i32 == libc::EPOLL_CTL_DEL;
                let token = (!is_removal).then(|| (d as *const libc::epoll_event).read().u64);
                with(|kernel| kernel.register(fd, c as Fd, token)).map(|()| 0)
            }
            libc::SYS_eventfd2 => {
                Ok(with(|kernel| kernel.open_object(Object::Waker(kernel.next_fd()))) as usize)
            }
            libc::SYS_socketpair => {
                store(d, [(); 2].map(|()| with(|kernel| kernel.open_object(Object::Inert))))
            }
            libc::SYS_statfs => {
                let mut disk = mem::zeroed::<libc::statfs>();
                (disk.f_frsize, disk.f_blocks) = (4096, 1 << 20);
                let is_full = with(|kernel| kernel.has_disk_fault(DiskFault::Full));
                disk.f_bavail = if is_full { 0 } else { disk.f_blocks };
                store(b, disk)
            }
            // Files have no timestamps.
            libc::SYS_utimensat => Ok(0),
            libc::SYS_close => with(|kernel| kernel.close(fd)).map(|()| 0),
            libc::SYS_fcntl => with(|kernel| match (b as i32, kernel.object(fd)?) {
                (libc::F_DUPFD_CLOEXEC, object) => Ok(kernel.open_object(object) as usize),
                (libc::F_GETFL, Object::Socket(_)) => Ok(libc::O_NONBLOCK as usize),
                _ => Ok(0),
            }),
            libc::SYS_read => read(fd, buffer(b, c), None),
            libc::SYS_pread64 => read(fd, buffer(b, c), Some(d as u64)),
            libc::SYS_write | libc::SYS_sendto => write(fd, bytes(b, c), None),
            libc::SYS_pwrite64 => write(fd, bytes(b, c), Some(d as u64)),
            libc::SYS_writev => write(fd, &gather(b, c as u32 as usize), None),
            libc::SYS_sendmsg => {
                let message = &*(b as *const libc::msghdr);
                write(fd, &gather(message.msg_iov as usize, message.msg_iovlen), None)
            }
            _ => return None,
        }
    })
}

fn epoll_wait(fd: Fd, events: &mut [libc::epoll_event], timeout_ms: i32) -> Outcome {
    let count = with(|kernel| kernel.take_events(fd, events, true))?;
    if count > 0 {
        return Ok(count);
    }
    if timeout_ms == 0 {
        with(|kernel| {
            let second = kernel.now / crate::os::SECOND;
            *kernel.machine().busy_polls.entry(second).or_default() += 1;
        });
    }
    // Even without a timeout, so that a thread that polls in a loop does not keep the others out.
    wait_locally(Time::try_from(timeout_ms).ok().map(|ms| ms * MILLISECOND));
    with(|kernel| kernel.take_events(fd, events, false))
}

fn read(fd: Fd, buffer: &mut [u8], offset: Option<u64>) -> Outcome {
    with(|kernel| match kernel.object(fd)? {
        Object::Socket(socket) => kernel.receive(socket, buffer, false),
        Object::File(inode) => {
            kernel.check_disk()?;
            let position = offset.unwrap_or(kernel.descriptor(fd)?.offset);
            let len = kernel.machine().disk.inodes[inode].read(buffer, position);
            kernel.descriptor(fd)?.offset += offset.map_or(len as u64, |_| 0);
            Ok(len)
        }
        _ => Err(libc::EAGAIN),
    })
}

fn write(fd: Fd, bytes: &[u8], offset: Option<u64>) -> Outcome {
    let object = with(|kernel| kernel.object(fd))?;
    if matches!(object, Object::File(_)) {
        disk::begin_change();
    }
    let written = with(|kernel| match object {
        Object::Socket(socket) => kernel.send(socket, bytes),
        Object::File(inode) => {
            kernel.check_disk()?;
            kernel.mix_bytes(bytes);
            let position = offset.unwrap_or(kernel.descriptor(fd)?.offset);
            let is_full = kernel.has_disk_fault(DiskFault::Full);
            let len = kernel.machine().disk.inodes[inode].write(bytes, position, is_full);
            kernel.descriptor(fd)?.offset += offset.map_or(len as u64, |_| 0);
            if len == 0 && !bytes.is_empty() { kernel.no_space() } else { Ok(len) }
        }
        _ => {
            kernel.notify(object);
            Ok(bytes.len())
        }
    });
    maybe_preempt();
    written
}

unsafe fn address(pointer: usize) -> SocketAddrV4 {
    let raw = unsafe { (pointer as *const libc::sockaddr_in).read_unaligned() };
    SocketAddrV4::new(u32::from_be(raw.sin_addr.s_addr).into(), u16::from_be(raw.sin_port))
}

unsafe fn store_address(pointer: usize, len: usize, address: SocketAddrV4) -> Outcome {
    let raw = libc::sockaddr_in {
        sin_family: libc::AF_INET as u16,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr { s_addr: address.ip().to_bits().to_be() },
        sin_zero: [0; 8],
    };
    unsafe { store(pointer, raw).and(store(len, size_of_val(&raw) as u32)) }
}

unsafe fn socket_call(number: c_long, [a, b, c, d, e, _]: Arguments) -> Option<Outcome> {
    let (fd, option, mut is_known) = (a as Fd, (b as i32, c as i32), true);
    let outcome = with(|kernel| unsafe {
        match number {
            libc::SYS_recvfrom => {
                let socket = kernel.socket_id(fd)?;
                kernel.receive(socket, buffer(b, c), d as i32 & libc::MSG_PEEK != 0)
            }
            libc::SYS_socket if a as i32 == libc::AF_INET => {
                let socket = kernel.create_socket(kernel.machine_id());
                Ok(kernel.open_object(Object::Socket(socket)) as usize)
            }
            libc::SYS_bind => kernel.bind(fd, address(b)).map(|()| 0),
            libc::SYS_listen => kernel.listen(fd).map(|()| 0),
            libc::SYS_connect => kernel.connect(fd, address(b)).map(|()| 0),
            libc::SYS_accept4 => {
                let accepted = kernel.accept(fd)?;
                store_address(b, c, kernel.socket(accepted)?.remote.ok_or(libc::ENOTCONN)?)?;
                Ok(accepted as usize)
            }
            libc::SYS_shutdown => kernel.socket_id(fd).map(|it| kernel.shut_down(it)).map(|()| 0),
            libc::SYS_getsockname => store_address(b, c, kernel.socket(fd)?.local),
            libc::SYS_getpeername => {
                store_address(b, c, kernel.socket(fd)?.remote.ok_or(libc::ENOTCONN)?)
            }
            libc::SYS_setsockopt => {
                kernel.socket(fd)?.options.insert(option, (d as *const i32).read_unaligned());
                Ok(0)
            }
            libc::SYS_getsockopt => {
                let socket = kernel.socket(fd)?;
                let value = match option {
                    (libc::SOL_SOCKET, libc::SO_ERROR) => socket.error.take(),
                    _ => socket.options.get(&option).copied(),
                };
                store(d, value.unwrap_or(0)).and(store(e, 4_u32))
            }
            libc::SYS_ioctl if b as u64 == libc::FIONBIO => Ok(0),
            libc::SYS_ioctl if b as u64 == libc::TIOCOUTQ => {
                store(c, kernel.socket(fd)?.unsent_bytes() as i32)
            }
            _ => {
                is_known = false;
                Ok(0)
            }
        }
    });
    is_known.then_some(outcome)
}

impl Kernel {
    fn inode(&mut self, fd: Fd) -> Result<InodeId, Errno> {
        match fd {
            libc::AT_FDCWD => Ok(ROOT),
            _ => match self.object(fd)? {
                Object::File(inode) => Ok(inode),
                _ => Err(libc::EINVAL),
            },
        }
    }

    fn name(&mut self, dir: Fd, path: &str) -> Result<Name, Errno> {
        let dir = self.inode(dir)?;
        self.machine().disk.name(dir, path)
    }

    fn create(&mut self, dir: Fd, path: &str, is_dir: bool) -> Result<InodeId, Errno> {
        let (name, dir) = (self.name(dir, path)?, self.inode(dir)?);
        if self.has_disk_fault(DiskFault::Full) && self.machine().disk.find(dir, path).is_err() {
            return self.no_space();
        }
        self.machine().disk.create(name, is_dir)
    }

    fn open(&mut self, dir: Fd, path: &str, flags: i32) -> Outcome {
        let (has, start) = (|flag| flags & flag != 0, self.inode(dir)?);
        let id = match self.machine().disk.find(start, path) {
            Ok(_) if has(libc::O_EXCL) => return Err(libc::EEXIST),
            Err(_) if has(libc::O_CREAT) => self.create(dir, path, false)?,
            found => found?,
        };
        let inode = &mut self.machine().disk.inodes[id];
        if has(libc::O_DIRECTORY) && !inode.is_dir {
            return Err(libc::ENOTDIR);
        }
        if has(libc::O_TRUNC) {
            inode.set_len(0);
        }
        let offset = if has(libc::O_APPEND) { inode.len() } else { 0 };
        let fd = self.open_object(Object::File(id));
        self.descriptor(fd)?.offset = offset;
        Ok(fd as usize)
    }

    unsafe fn stat(&mut self, dir: Fd, path: &str, pointer: usize) -> Outcome {
        let dir = self.inode(dir)?;
        let disk = &self.machine().disk;
        let id = disk.find(dir, path)?;
        let mut stat: libc::stat = unsafe { mem::zeroed() };
        stat.st_mode = 0o700 | if disk.inodes[id].is_dir { libc::S_IFDIR } else { libc::S_IFREG };
        (stat.st_ino, stat.st_size) = (id as u64 + 1, disk.inodes[id].len() as i64);
        unsafe { store(pointer, stat) }
    }

    /// Returns all entries at the first call, and none at the second.
    fn list(&mut self, fd: Fd, buffer: &mut [u8]) -> Outcome {
        let (dir, mut records) = (self.inode(fd)?, Vec::new());
        if mem::replace(&mut self.descriptor(fd)?.offset, 1) == 1 {
            return Ok(0);
        }
        let disk = &self.machine().disk;
        for (name, id) in disk.entries(dir) {
            let (start, len) = (records.len(), (20 + name.len()).next_multiple_of(8));
            records.extend([id as u64 + 1, 0].map(u64::to_ne_bytes).as_flattened());
            records.extend((len as u16).to_ne_bytes());
            records.push(if disk.inodes[id].is_dir { libc::DT_DIR } else { libc::DT_REG });
            records.extend(name.bytes());
            records.resize(start + len, 0);
        }
        buffer[..records.len()].copy_from_slice(&records);
        Ok(records.len())
    }

    fn allocate(&mut self, fd: Fd, end: u64) -> Outcome {
        if self.has_disk_fault(DiskFault::Full) {
            return self.no_space();
        }
        let id = self.inode(fd)?;
        let inode = &mut self.machine().disk.inodes[id];
        let len = inode.len();
        Ok(inode.write(&vec![0; end.saturating_sub(len) as usize], len, false)).map(|_| 0)
    }
}

unsafe fn file_call(number: c_long, [a, b, c, d, ..]: Arguments) -> Option<Outcome> {
    use libc::{AT_FDCWD, SYS_mkdir, SYS_rename, SYS_rmdir, SYS_unlink, SYS_unlinkat};
    let (fd, mut is_known) = (a as Fd, true);
    if [libc::SYS_fsync, libc::SYS_fdatasync].contains(&number) {
        return Some(with(|kernel| kernel.inode(fd)).and_then(disk::sync).map(|()| 0));
    }
    if [SYS_mkdir, SYS_rename, SYS_rmdir, SYS_unlink, SYS_unlinkat].contains(&number) {
        disk::begin_change();
    }
    let outcome = with(|kernel| unsafe {
        match number {
            libc::SYS_open => kernel.open(AT_FDCWD, text(a), b as i32),
            libc::SYS_openat => kernel.open(fd, text(b), c as i32),
            // The standard library then uses the older calls.
            libc::SYS_statx => Err(libc::ENOSYS),
            // The standard library probes for `statx` like this, and the C library emulates it.
            libc::SYS_newfstatat if b == 0 => Err(libc::EFAULT),
            libc::SYS_newfstatat => kernel.stat(fd, text(b), c),
            libc::SYS_fstat => kernel.stat(fd, "", b),
            // There are no symbolic links.
            libc::SYS_readlink => kernel.machine().disk.find(ROOT, text(a)).and(Err(libc::EINVAL)),
            libc::SYS_getdents64 => kernel.list(fd, buffer(b, c)),
            libc::SYS_mkdir => kernel.create(AT_FDCWD, text(a), true).map(|_| 0),
            libc::SYS_unlink | libc::SYS_rmdir | libc::SYS_unlinkat => {
                let (dir, path) =
                    if number == libc::SYS_unlinkat { (fd, b) } else { (AT_FDCWD, a) };
                let name = kernel.name(dir, text(path))?;
                kernel.machine().disk.remove(name).map(|()| 0)
            }
            libc::SYS_rename => {
                let (from, to) = (kernel.name(AT_FDCWD, text(a))?, kernel.name(AT_FDCWD, text(b))?);
                kernel.machine().disk.rename(from, to).map(|()| 0)
            }
            libc::SYS_lseek if c as i32 == libc::SEEK_CUR && b == 0 => {
                Ok(kernel.descriptor(fd)?.offset as usize)
            }
            libc::SYS_ftruncate => {
                let inode = kernel.inode(fd)?;
                kernel.machine().disk.inodes[inode].set_len(b as u64);
                Ok(0)
            }
            libc::SYS_fallocate => kernel.allocate(fd, (c + d) as u64),
            libc::SYS_flock => kernel.lock_file(fd).map(|()| 0),
            libc::SYS_fadvise64 | libc::SYS_fchmod | libc::SYS_chmod => Ok(0),
            _ => {
                is_known = false;
                Ok(0)
            }
        }
    });
    is_known.then_some(outcome)
}
